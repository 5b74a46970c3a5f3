"""Writes the warnings that say how training with several workers differs from a single process, and how to fix it."""

from __future__ import annotations

import msgspec

from paceline.extensions.first_step.gradient_sketches import WholeVsHalvesComparison

FIXED_DIVISOR = "the loss is divided by a fixed batch size, but workers get batches of other sizes"
_USE_MEAN_FIX = "loss / len(inputs), which is a mean; or multiply SGD's learning rate by {}"
_PER_SAMPLE_LOSS_FIX = 'the loss of each sample (reduction="none"), then .mean(); or run.wrap(loader, count=...)'
_CLIP_FIX = "torch.nn.utils.clip_grad_norm_(model.parameters(), ...), which clips the average of {}"
_CARRIED_STATE_FIX = (
    "for an average: average = run.mean(average); for values of each sample: paceline run --assign hash"
)


class WarningText(msgspec.Struct, frozen=True):
    """The three parts of a warning to the user. All are empty if the workers train like a single process."""

    what: str = ""
    why: str = ""
    fix: str = ""


def build_warning_text(
    relation: WholeVsHalvesComparison,
    *,
    is_batch_norm: bool,
    split_batches: bool = False,
    batches_per_step: int | None = None,
) -> WarningText:
    """Returns the warning for a result of the gradient check. ``is_batch_norm``: True if batch norm alone causes the
    difference. ``split_batches``, ``batches_per_step``: the values of ``--split-batches`` and ``--batches-per-step``.
    """
    text = _multi_worker_warning(relation, is_batch_norm=is_batch_norm, split_batches=split_batches)
    return (
        _reword_for_batches_per_step(relation, text, batches_per_step, is_batch_norm=is_batch_norm)
        if batches_per_step and text.what
        else text
    )


def _reword_for_batches_per_step(
    relation: WholeVsHalvesComparison, text: WarningText, count: int, *, is_batch_norm: bool
) -> WarningText:
    """Rewords the warning ``text`` for ``--batches-per-step count``, where gradients are averaged over the batches of a
    step instead of over the workers.
    """
    if count == 1 and relation.kind not in ("writes", "carries"):  # with one batch per step, no gradients are averaged
        return WarningText()
    what = _describe_difference(relation, "all batches of a step together")
    match relation.kind:
        case "sum":
            what = "the loss is a sum over the batch, but gradients are averaged over the batches of a step"
            why = f"a step gets 1/{count} of the gradient of one process on all its batches together"
            return WarningText(what, why, _USE_MEAN_FIX.format(count))
        case "weights":
            return WarningText(what, text.why, text.fix)
        case "changes":
            why = "between loss.backward() and optimizer.step() the script changes the gradient of each batch alone"
            return WarningText(what, why, _CLIP_FIX.format("the step's batches"))
        case "writes" | "divisor" | "pads":
            return text
        case "carries":
            what = "the result depends on the number of workers: gradients depend on a worker's earlier batches"
            return WarningText(what, text.why, "keep it in a buffer of the model: register_buffer")
    if is_batch_norm:
        return WarningText(what, "batch norm normalizes each batch alone, with any number of workers", text.fix)
    return WarningText(
        what,
        f"the loss or a layer compares the samples of each batch alone; most in "
        f"{_top_suspect_tensor_or_divisor(relation)}",
        text.fix,
    )


def _describe_difference(relation: WholeVsHalvesComparison, batches: str) -> str:
    percent = format(100 * relation.relative_difference, ".2g" if relation.relative_difference < 0.995 else ".0f")
    return f"gradients can be {percent} % away from those of one process on {batches}"


def _top_suspect_tensor_or_divisor(relation: WholeVsHalvesComparison) -> str:
    return relation.suspect_names[0] if relation.suspect_names else ""


def _multi_worker_warning(
    relation: WholeVsHalvesComparison, *, is_batch_norm: bool, split_batches: bool
) -> WarningText:
    suspect = _top_suspect_tensor_or_divisor(relation)
    what = _describe_difference(relation, "all workers' batches")
    match relation.kind:
        case "equal" | "unknown":
            return WarningText()
        case "sum":
            what = "the loss is a sum over the batch, but gradients are averaged over the workers"
            return WarningText(
                what,
                "n workers get 1/n of the gradient of one process on all their batches",
                _USE_MEAN_FIX.format("the number of workers"),
            )
        case "divisor":
            why = "with --split-batches or --balance, a worker's batch does not have the loader's batch_size"
            return WarningText(FIXED_DIVISOR, why, "divide by the size of the batch at hand: loss / len(inputs)")
        case "weights":
            halves = " to ".join(
                f"{100 * weight / sum(relation.fitted_half_batch_weights):.0f}"
                for weight in relation.fitted_half_batch_weights
            )
            why = f"the loss is a mean, but not over samples: two halves of a batch count as {halves} in it"
            return WarningText(
                what, why, f"run.wrap(loader, count=lambda batch: {suspect})" if suspect else _PER_SAMPLE_LOSS_FIX
            )
        case "pads":
            why = "the model reads the padding, whose length differs between batches, or it compares samples"
            return WarningText(
                what, why, "mask the padding, as pack_padded_sequence does; or pad all batches to one length"
            )
        case "changes":
            why = "between loss.backward() and optimizer.step() the script changes the gradient by what each worker has"
            return WarningText(what, why, _CLIP_FIX.format("all workers"))
        case "writes":
            what = f"the script sets {suspect} from its batch, and each worker has another batch"
            return WarningText(what, "one process would set it from the samples of all workers")
        case "carries":
            what = "gradients depend on earlier batches, and each worker has other batches"
            why = "the script keeps something from batch to batch, as an average, a queue or a value for each sample"
            return WarningText(what, why, _CARRIED_STATE_FIX + " in place of --split-batches" * split_batches)
    if is_batch_norm:
        why = "batch norm: each worker normalizes by its own batch"
        return WarningText(what, why, "a larger batch_size; or nn.GroupNorm, which normalizes each sample alone")
    why = f"the loss or a layer compares the samples of a batch, and each worker has only its own; most in {suspect}"
    return WarningText(what, why, "a larger batch_size")
