"""All changes that paceline makes to the code of Python, PyTorch and other libraries."""
