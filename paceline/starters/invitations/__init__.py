"""Lets invited machines join an open run: ``paceline invite`` and ``paceline join``."""
