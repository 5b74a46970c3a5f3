"""Named in files that ``torch.save`` wrote with version 0.2."""

from paceline.extensions.columns.tables.loaded_table import Table as Table
