"""Writes the warnings that say how training with several workers differs from a single process, and how to fix it."""

from __future__ import annotations

import msgspec

from paceline.extensions.first_step.gradients import Finding

_MEAN = "loss / len(inputs), which is a mean; or multiply SGD's learning rate by the number of workers"
_PER_SAMPLE = 'the loss of each sample (reduction="none"), then .mean(); or run.wrap(loader, count=...)'
_CLIP = "torch.nn.utils.clip_grad_norm_(model.parameters(), ...), which clips the average of all workers"
_KEPT = "for an average: average = run.mean(average); for values of each sample: paceline run --assign hash"


class WarningText(msgspec.Struct, frozen=True):
    """The three parts of a warning to the user. All are empty if the workers train like a single process."""

    what: str = ""
    why: str = ""
    fix: str = ""


def words_for(found: Finding, *, is_batch_norm: bool, splits: bool = False, per_step: int | None = None) -> WarningText:
    """Returns the warning for a result of the gradient check. ``is_batch_norm``: True if batch norm alone causes the
    difference. ``splits``, ``per_step``: the values of ``--split-batches`` and ``--batches-per-step``.
    """
    told = _of_workers(found, is_batch_norm=is_batch_norm, splits=splits)
    return _of_batches(found, told, per_step, is_batch_norm=is_batch_norm) if per_step and told.what else told


def _of_batches(found: Finding, told: WarningText, count: int, *, is_batch_norm: bool) -> WarningText:
    """Rewords the warning ``told`` for ``--batches-per-step count``, where gradients are averaged over the batches of a
    step instead of over the workers.
    """
    if count == 1 and found.kind not in ("writes", "carries"):  # with one batch per step, no gradients are averaged
        return WarningText()
    what = told.what.replace("all workers' batches", "all batches of a step together")
    match found.kind:
        case "sum":
            what = "the loss is a sum over the batch, but gradients are averaged over the batches of a step"
            why = f"a step gets 1/{count} of the gradient of one process on all its batches together"
            return WarningText(what, why, _MEAN.replace("the number of workers", str(count)))
        case "weights":
            return WarningText(what, told.why, told.fix)
        case "changes":
            why = "between loss.backward() and optimizer.step() the script changes the gradient of each batch alone"
            return WarningText(what, why, _CLIP.replace("all workers", "the step's batches"))
        case "writes" | "divisor" | "pads":
            return told
        case "carries":
            what = "the result depends on the number of workers: gradients depend on a worker's earlier batches"
            return WarningText(what, told.why, "keep it in a buffer of the model: register_buffer")
    if is_batch_norm:
        return WarningText(what, "batch norm normalizes each batch alone, with any number of workers", told.fix)
    return WarningText(
        what, f"the loss or a layer compares the samples of each batch alone; most in {_first(found)}", told.fix
    )


def _first(found: Finding) -> str:
    return found.names[0] if found.names else ""


def _of_workers(found: Finding, *, is_batch_norm: bool, splits: bool) -> WarningText:
    first = _first(found)
    away = f"{100 * found.away:.2g}" if found.away < 0.995 else f"{100 * found.away:.0f}"
    what = f"gradients can be {away} % away from those of one process on all workers' batches"
    match found.kind:
        case "equal" | "unknown":
            return WarningText()
        case "sum":
            what = "the loss is a sum over the batch, but gradients are averaged over the workers"
            return WarningText(what, "n workers get 1/n of the gradient of one process on all their batches", _MEAN)
        case "divisor":
            what = "the loss is divided by a fixed batch size, but workers get batches of other sizes"
            why = "with --split-batches or --balance, a worker's batch does not have the loader's batch_size"
            return WarningText(what, why, "divide by the size of the batch at hand: loss / len(inputs)")
        case "weights":
            halves = " to ".join(f"{100 * share / sum(found.shares):.0f}" for share in found.shares)
            why = f"the loss is a mean, but not over samples: two halves of a batch count as {halves} in it"
            return WarningText(what, why, f"run.wrap(loader, count=lambda batch: {first})" if first else _PER_SAMPLE)
        case "pads":
            why = "the model reads the padding, whose length differs between batches, or it compares samples"
            return WarningText(
                what, why, "mask the padding, as pack_padded_sequence does; or pad all batches to one length"
            )
        case "changes":
            why = "between loss.backward() and optimizer.step() the script changes the gradient by what each worker has"
            return WarningText(what, why, _CLIP)
        case "writes":
            what = f"the script sets {first} from its batch, and each worker has another batch"
            return WarningText(what, "one process would set it from the samples of all workers")
        case "carries":
            what = "gradients depend on earlier batches, and each worker has other batches"
            why = "the script keeps something from batch to batch, as an average, a queue or a value for each sample"
            return WarningText(what, why, _KEPT + " in place of --split-batches" * splits)
    if is_batch_norm:
        why = "batch norm: each worker normalizes by its own batch"
        return WarningText(what, why, "a larger batch_size; or nn.GroupNorm, which normalizes each sample alone")
    why = f"the loss or a layer compares the samples of a batch, and each worker has only its own; most in {first}"
    return WarningText(what, why, "a larger batch_size")
