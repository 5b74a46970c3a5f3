"""Codecs that compress gradients before they are sent to another host. codec_registry.py lists them."""
