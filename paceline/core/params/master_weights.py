"""Keeps a 16-bit model equal to the float32 copies of its parameters that an optimizer trains (master weights).

The script copies the master weights to the model after each of its steps. But they also change between these: in a step
for which this worker has no batch, when local steps are averaged, and when a worker joins or restarts.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager

import torch
from torch import Tensor, nn, optim

from paceline.core.params.flat_layout import is_excluded_from_layout, trainable_parameters
from paceline.errors import format_warning

_NUM_SAMPLED_VALUES = 64


class MasterWeightCopier:
    """Copies master weights to the 16-bit model when paceline, rather than the script, has changed them.

    The script does not say which master weight belongs to which parameter. So each parameter is matched with the master
    weight that equals it after rounding. A parameter without a match is left unchanged.
    """

    def __init__(
        self,
        rank: int,
        get_models: Callable[[], Sequence[nn.Module]],
        get_optimizers: Callable[[], Iterable[optim.Optimizer]],
        show_notice: Callable[[str], None],
    ) -> None:
        self._rank = rank
        self._get_models = get_models
        self._get_optimizers = get_optimizers
        self._show_notice = show_notice
        self._last_copied: dict[Tensor, Tensor] = {}  # parameter -> the master weight that was last copied to it
        self._has_warned = False
        self._is_in_block = False

    @contextmanager
    def copy_changes_to_models(self, new_optimizers: Iterable[optim.Optimizer] = ()) -> Iterator[None]:
        """Wraps code that may change master weights, and afterwards copies them to their parameters. Warns if that code
        changes a master weight that matches no parameter. ``new_optimizers``: those that are not wrapped yet."""
        if self._is_in_block:  # the outer block copies
            yield
            return
        optimizers = [*self._get_optimizers(), *new_optimizers]
        trained = {tensor: None for optimizer in optimizers for _, tensor in trainable_parameters(optimizer)}
        in_models = {parameter: None for model in self._get_models() for parameter in model.parameters()}
        masters = [tensor for tensor in trained if tensor not in in_models and tensor.dtype == torch.float32]
        if not masters:
            yield
            return
        parameters = [p for p in in_models if p not in trained and not is_excluded_from_layout(p) and p.itemsize == 2]
        pairs = pair_with_masters(parameters, masters)
        unpaired = set[Tensor]()
        paired = set(pairs.values())
        for master in (master for master in masters if master not in paired):
            slices = _pair_with_slices((parameter for parameter in parameters if parameter not in pairs), master)
            pairs |= slices
            if not slices:
                unpaired.add(master)
        # Equal tensors, such as new biases, are paired in their order. The script's own copy reveals a wrong guess.
        earlier = self._last_copied
        if any(
            earlier.get(p, m).data_ptr() != m.data_ptr() and not _rounds_to(earlier[p], p) for p, m in pairs.items()
        ):
            self._warn()
        num_unpaired_values = sum(parameter.numel() for parameter in parameters if parameter not in pairs)
        may_have_unpaired_masters = 0 < num_unpaired_values <= sum(master.numel() for master in unpaired)
        samples = {master: sample_values(master).clone() for master in unpaired if may_have_unpaired_masters}
        self._is_in_block = True
        try:
            yield
        finally:  # the script may save its model after Ctrl-C
            self._is_in_block = False
            for paired_parameter, paired_master in pairs.items():
                self._copy_if_changed(paired_master, paired_parameter)
        if not all(torch.equal(sample_values(master), values) for master, values in samples.items()):
            self._warn()

    def _copy_if_changed(self, master: Tensor, parameter: Tensor) -> None:
        if not _rounds_to(master, parameter):
            self._last_copied[parameter] = master
            # A backward pass may be pending, and must not see a new version.
            with torch.no_grad(), torch.autograd.grad_mode._unsafe_preserve_version_counter(parameter):
                parameter.copy_(master)

    def _warn(self) -> None:
        if not self._has_warned:
            self._has_warned = True
            self._show_notice(_unpaired_warning(self._rank))


def _unpaired_warning(rank: int) -> str:
    return format_warning(
        f"the 16-bit model of worker {rank} may differ from the float32 master weights until the script copies them",
        why="they also change outside optimizer.step(), as at an epoch's end or a restart, and paceline cannot tell "
        "which parameter of the model each of them belongs to",
        fix="copy them to the model before each forward pass, and before you save the model",
    )


def pair_with_masters(parameters: Sequence[Tensor], masters: Sequence[Tensor]) -> dict[Tensor, Tensor]:
    """Maps each 16-bit parameter to the first remaining one of ``masters`` that rounds to it, if there is one."""
    masters_by_key = defaultdict[object, list[Tensor]](list)
    for dtype in {parameter.dtype for parameter in parameters}:
        for master in masters:
            masters_by_key[(master.shape, dtype, *sample_values(master).to(dtype).tolist())].append(master)
    pairs: dict[Tensor, Tensor] = {}
    for parameter in parameters:
        candidates = masters_by_key[(parameter.shape, parameter.dtype, *sample_values(parameter).tolist())]
        index = next((index for index, master in enumerate(candidates) if _rounds_to(master, parameter)), None)
        if index is not None:
            pairs[parameter] = candidates.pop(index)
    return pairs


def _pair_with_slices(parameters: Iterable[Tensor], master: Tensor) -> dict[Tensor, Tensor]:
    """Maps parameters to the consecutive slices of a master weight that holds several. Empty unless they fill it."""
    pairs: dict[Tensor, Tensor] = {}
    start = 0
    for parameter in parameters if master.is_contiguous() else ():
        values = master.detach().view(-1)[start : start + parameter.numel()]
        if len(values) == parameter.numel() and _rounds_to(values.view(parameter.shape), parameter):
            pairs[parameter] = values.view(parameter.shape)
            start += parameter.numel()
    return pairs if start == master.numel() else {}


def sample_values(tensor: Tensor) -> Tensor:
    return tensor.detach().flatten()[:: tensor.numel() // _NUM_SAMPLED_VALUES + 1]


def _rounds_to(master: Tensor, parameter: Tensor) -> bool:
    return torch.equal(master.detach().to(parameter), parameter)
