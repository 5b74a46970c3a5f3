"""Named in files that ``torch.save`` wrote with version 0.2."""

from paceline.extensions.columns.tables.dictionary_encoding import Distinct as Distinct
