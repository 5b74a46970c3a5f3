"""Other operating systems, as far as Linux can stand in for them."""
