"""Named in files that ``torch.save`` wrote with version 0.2."""

from paceline.extensions.embeddings.row_adagrad import RowAdagrad as RowAdagrad
