"""Codecs that compress gradients before they are sent to another host. codec.py lists them."""
