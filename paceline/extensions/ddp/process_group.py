"""The backend "paceline" of ``torch.distributed``, which computes every collective from one recorded all-gather."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import reduce, wraps
from typing import Any

import msgspec
import torch
import torch.distributed as dist
from torch import Tensor
from torch._C._distributed_c10d import HashStore, _create_work_from_future  # type: ignore[attr-defined]

from paceline.core.patches import patch_list
from paceline.extensions.ddp.refusals import refuse, refusing_function
from paceline.extensions.ddp.replay_log import ReplayLog, tensor_from_bytes, tensor_to_bytes

BACKEND = "paceline"
_REDUCTIONS: dict[str, Callable[[Tensor, Tensor], Tensor]] = {
    "SUM": torch.add,
    "AVG": torch.add,
    "PRODUCT": torch.mul,
    "MIN": torch.minimum,
    "MAX": torch.maximum,
    "BAND": torch.bitwise_and,
    "BOR": torch.bitwise_or,
    "BXOR": torch.bitwise_xor,
}
_parts_decoder = msgspec.msgpack.Decoder(list[bytes])


class RecordedProcessGroup(dist.ProcessGroup):
    """All calls block, also with ``async_op=True``. The methods' names and arguments are those of torch 2.13."""

    def __init__(self, rank: int, size: int, log: ReplayLog, before_barrier: Callable[[], None]) -> None:
        super().__init__(rank, size)  # type: ignore[call-arg]
        self._rank = rank
        self._size = size
        self._log = log
        self._before_barrier = before_barrier

    def getBackendName(self) -> str:
        return BACKEND

    def _gather_bytes(self, name: str, data: bytes, root: int | None = None) -> list[bytes]:
        """Returns all ranks' data on ``root``, or on all ranks if that is None."""
        is_receiver = root in (None, self._rank)
        result = self._log.collective(name, data, lambda parts: msgspec.msgpack.encode(parts if is_receiver else []))
        return _parts_decoder.decode(result)

    def _reduce(self, name: str, tensor: Tensor, op: Any) -> Tensor:
        op_name = next((each for each in _REDUCTIONS if op == getattr(dist.ReduceOp, each)), None)
        if op_name is None or tensor.is_sparse:
            refuse(f"{name} with a sparse tensor or a scaled sum", why="only the usual reductions are implemented")

        def combine(parts: list[bytes]) -> bytes:
            total = reduce(_REDUCTIONS[op_name], (tensor_from_bytes(part, tensor) for part in parts))
            return tensor_to_bytes((total / len(parts)).to(total.dtype) if op_name == "AVG" else total)

        return tensor_from_bytes(self._log.collective(f"{name}({op_name})", tensor_to_bytes(tensor), combine), tensor)

    def allreduce(self, tensors: list[Tensor], opts: Any) -> dist.Work:  # type: ignore[override]
        for tensor in tensors:
            tensor.detach().copy_(self._reduce("all_reduce", tensor, opts.reduceOp))
        return _finished_work(tensors)

    allreduce_coalesced = allreduce  # type: ignore[assignment]

    def reduce(self, tensors: list[Tensor], opts: Any) -> dist.Work:  # type: ignore[override]
        total = self._reduce("reduce", tensors[0], opts.reduceOp)
        if opts.rootRank == self._rank:
            tensors[0].detach().copy_(total)
        return _finished_work(tensors)

    def reduce_scatter_single(self, output: Tensor, tensor: Tensor, opts: Any) -> dist.Work:
        total = self._reduce("reduce_scatter", tensor, opts.reduceOp)
        output.detach().copy_(total.view(self._size, *output.shape)[self._rank])
        return _finished_work(output)

    def reduce_scatter(self, outputs: list[Tensor], inputs: list[list[Tensor]], opts: Any) -> dist.Work:  # type: ignore[override]
        return self.reduce_scatter_single(outputs[0], torch.stack(inputs[0]), opts)

    def allgather(self, outputs: list[list[Tensor]], inputs: list[Tensor], opts: Any = None) -> dist.Work:  # type: ignore[override]
        _fill(outputs[0], self._gather_bytes("all_gather", tensor_to_bytes(inputs[0])))
        return _finished_work(outputs)

    def all_gather_single(self, output: Tensor, tensor: Tensor, opts: Any = None) -> dist.Work:
        _fill([output], [b"".join(self._gather_bytes("all_gather", tensor_to_bytes(tensor)))])
        return _finished_work(output)

    def gather(self, outputs: list[list[Tensor]], inputs: list[Tensor], opts: Any) -> dist.Work:  # type: ignore[override]
        if parts := self._gather_bytes("gather", tensor_to_bytes(inputs[0]), opts.rootRank):
            _fill(outputs[0], parts)
        return _finished_work(outputs)

    def broadcast(self, tensors: list[Tensor], opts: Any) -> dist.Work:  # type: ignore[override]
        data = tensor_to_bytes(tensors[0]) if opts.rootRank == self._rank else b""
        _fill(tensors, [self._log.collective("broadcast", data, b"".join)])
        return _finished_work(tensors)

    def _exchange(self, name: str, inputs: Sequence[Tensor]) -> list[bytes]:
        """Sends ``inputs[r]`` to rank r. Returns what the ranks with inputs have sent to this one."""

        def select(parts: list[bytes]) -> bytes:
            return msgspec.msgpack.encode([sent[self._rank] for sent in map(_parts_decoder.decode, parts) if sent])

        data = msgspec.msgpack.encode([tensor_to_bytes(tensor) for tensor in inputs])
        return _parts_decoder.decode(self._log.collective(name, data, select))

    def scatter(self, outputs: list[Tensor], inputs: list[list[Tensor]], opts: Any) -> dist.Work:  # type: ignore[override]
        _fill(outputs, self._exchange("scatter", inputs[0] if inputs else ()))
        return _finished_work(outputs)

    def alltoall(self, outputs: list[Tensor], inputs: list[Tensor], opts: Any = None) -> dist.Work:
        _fill(outputs, self._exchange("all_to_all", inputs))
        return _finished_work(outputs)

    def all_to_all_single(
        self, output: Tensor, tensor: Tensor, _: Any, sizes: list[int], opts: Any = None
    ) -> dist.Work:
        inputs = tensor.split(sizes or len(tensor) // self._size)
        _fill([output], [b"".join(self._exchange("all_to_all", inputs))])
        return _finished_work(output)

    def barrier(self, opts: Any = None) -> dist.Work:
        self._before_barrier()
        self._log.collective("barrier", b"", b"".join)
        return _finished_work(None)

    # Their names before torch 2.13.
    _allgather_base = all_gather_single  # type: ignore[assignment]
    _reduce_scatter_base = reduce_scatter_single  # type: ignore[assignment]
    alltoall_base = all_to_all_single  # type: ignore[assignment]
    send = refusing_function("torch.distributed.send")
    recv = refusing_function("torch.distributed.recv")
    recv_anysource = recv


def _fill(tensors: Sequence[Tensor], parts: Sequence[bytes]) -> None:
    for tensor, data in zip(tensors, parts, strict=True):
        tensor.detach().copy_(tensor_from_bytes(data, tensor))


def _finished_work(result: Any) -> dist.Work:
    future: torch.futures.Future[Any] = torch.futures.Future()
    future.set_result(result)
    work: dist.Work = _create_work_from_future(future)
    return work


def install_process_group(make_group: Callable[[], RecordedProcessGroup], log: ReplayLog, *, insecure: bool) -> None:
    """Makes ``init_process_group`` and ``new_group`` use this backend, whichever the script names."""
    c10d: Any = dist.distributed_c10d
    group = make_group()
    patch_list.PROCESS_GROUP.register("register_backend", BACKEND, lambda *_: make_group(), devices=["cpu", "cuda"])
    original_init = c10d.init_process_group
    original_broadcast = c10d.broadcast_object_list

    @wraps(original_init)
    def init_process_group(
        backend: Any = None,
        init_method: Any = None,
        timeout: Any = None,
        world_size: int = -1,
        rank: int = -1,
        *_: Any,
        **__: Any,
    ) -> None:
        if world_size not in (-1, group.size()):
            why = f"this run has {group.size()} workers"
            refuse(f"world_size={world_size}", why=why, fix=f"paceline run --workers {world_size} ...")
        if rank not in (-1, group.rank()):
            refuse(f"rank={rank} in worker {group.rank()}", why="ranks come from the environment variable RANK")
        original_init(BACKEND, store=HashStore(), rank=group.rank(), world_size=group.size())

    def new_group(ranks: Sequence[int] | None = None, *_: Any, **__: Any) -> Any:
        if ranks is not None and len(ranks) != group.size():
            refuse("new_group with some of the ranks")
        return dist.group.WORLD

    @wraps(original_broadcast)
    def broadcast_object_list(object_list: list[Any], src: int | None = None, *args: Any, **kwargs: Any) -> None:
        # A replayed sender receives too: the others have the object of the first time, such as a directory's name.
        if log.has_next_collective and group.size() > 1:
            src = (group.rank() + 1) % group.size()
            kwargs["group_src"] = None
        original_broadcast(object_list, src, *args, **{key: kwargs[key] for key in kwargs if kwargs[key] is not None})

    def monitored_barrier(*_: Any, **__: Any) -> None:
        dist.barrier()

    for function in (init_process_group, new_group, broadcast_object_list, monitored_barrier):
        patch_list.PROCESS_GROUP.replace(function.__name__, function)
    if insecure:
        patch_list.REFUSED_OBJECTS.replace("_object_to_tensor", _refuse_objects)
        patch_list.REFUSED_OBJECTS.replace("_tensor_to_object", _refuse_objects)


def _refuse_objects(*_: Any) -> None:
    why = "torch unpickles the objects, and with --insecure anybody on the network could send them"
    refuse("a collective of Python objects with --insecure", why=why, fix="leave out --insecure")
