"""Named in files that ``torch.save`` wrote with version 0.2."""

from paceline.extensions.columns.columns_module import Columns as Columns
from paceline.extensions.columns.columns_module import _Table as _Table
from paceline.extensions.columns.columns_module import print_message as _print_notice

globals()["say"] = _print_notice
