"""Named in files that ``torch.save`` wrote with version 0.2."""

from paceline.extensions.columns.key_join import KeyIndex as KeyIndex
from paceline.extensions.columns.key_join import Keys as Keys
