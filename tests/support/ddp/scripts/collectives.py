"""Calls each collective of torch.distributed, before and after a few steps, and records the answers."""

import os

import faults
import results
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel


def call_reductions(values, rank, size):
    answers = {}
    for name in ("SUM", "AVG", "PRODUCT", "MIN", "MAX", "BAND", "BOR", "BXOR"):
        for is_async in (False, True):
            tensor = torch.tensor([5, 12, 7]) + 3 * rank if name.startswith("B") else values.clone()
            work = dist.all_reduce(tensor, getattr(dist.ReduceOp, name), async_op=is_async)
            if is_async:
                work.wait()
            answers[f"all_reduce {name} async={is_async}"] = tensor
    for dtype in (torch.float32, torch.bfloat16, torch.int32, torch.uint8):
        answers[f"all_reduce {dtype}"] = tensor = torch.tensor(rank + 2, dtype=dtype)
        dist.all_reduce(tensor)
    tensor = values.clone()
    dist.reduce(tensor, dst=1)
    answers["reduce"] = tensor if rank == 1 else None  # undefined on other ranks
    answers["reduce_scatter_tensor"] = tensor = values.new_empty(len(values) // size)
    dist.reduce_scatter_tensor(tensor, values.clone())
    answers["new_group"] = tensor = values.clone()
    dist.all_reduce(tensor, group=dist.new_group())
    answers["new_group with ranks"] = tensor = values.clone()
    dist.all_reduce(tensor, group=dist.new_group(list(range(size))))
    return answers


def call_exchanges(values, rank, size):
    answers = {
        "broadcast": values.clone(),
        "all_gather": [torch.empty_like(values) for _ in range(size)],
        "all_gather_into_tensor": values.new_empty(size * len(values)),
        "gather": [torch.empty_like(values) for _ in range(size)] if rank == 1 else None,
        "scatter": values.new_empty(len(values) // size),
        "all_to_all_single": torch.empty_like(values),
    }
    dist.broadcast(answers["broadcast"], src=1)
    dist.all_gather(answers["all_gather"], values)
    dist.all_gather_into_tensor(answers["all_gather_into_tensor"], values)
    dist.gather(values, answers["gather"], dst=1)
    dist.scatter(answers["scatter"], list(values.chunk(size)) if rank == 1 else None, src=1)
    dist.all_to_all_single(answers["all_to_all_single"], values)
    dist.barrier()
    return answers


def call_object_collectives(values, rank, size):
    record = {"name": "x" * (1 + 50 * rank), "values": values}  # its length differs between the ranks
    answers = {
        "all_gather_object": [None] * size,
        "broadcast_object_list": [record, rank],
        "gather_object": [None] * size if rank == 0 else None,
        "scatter_object_list": [None],
    }
    dist.all_gather_object(answers["all_gather_object"], record)
    dist.broadcast_object_list(answers["broadcast_object_list"], src=1)
    dist.gather_object(record, answers["gather_object"], dst=0)
    dist.scatter_object_list(answers["scatter_object_list"], [[record, target] for target in range(size)], src=0)
    return answers


def call_all():
    rank, size = dist.get_rank(), dist.get_world_size()
    values = torch.randn(2 * size)
    answers = call_reductions(values, rank, size) | call_exchanges(values, rank, size)
    return answers | call_object_collectives(values, rank, size)


def main():
    dist.init_process_group("gloo")
    variables = {name: os.environ[name] for name in ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE")}
    print(variables)
    torch.set_default_dtype(torch.float64)
    torch.manual_seed(dist.get_rank())
    before = call_all()
    model = DistributedDataParallel(torch.nn.Linear(2, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in range(6):
        optimizer.zero_grad()
        model(torch.randn(4, 2)).square().mean().backward()
        optimizer.step()
        faults.point("after_step", step + 1)
    results.write(model.module, variables=variables, before=before, after=call_all())
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
