"""Named in files that ``torch.save`` wrote with version 0.2."""

from paceline.extensions.columns.tables.column_scaling import Scaling as Scaling
