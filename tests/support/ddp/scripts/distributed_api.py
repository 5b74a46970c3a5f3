"""Calls the functions of torch.distributed and the methods of its groups, and records each answer or error.

An expression gets fresh tensors: ``x`` has 2 * size values, ``part`` 2, ``whole`` size times those of x, and ``xs`` is
one like x for each rank. Its value and these tensors are its answer. ``group`` is a further group of all ranks.
"""

import warnings
from datetime import timedelta

import faults
import results
import torch
import torch.distributed as dist
import torch.distributed._functional_collectives as functional
import torch.distributed.nn.functional as differentiable
from torch.nn.parallel import DistributedDataParallel

SAME = """
dist.is_initialized(), dist.is_available(), dist.is_torchelastic_launched(), dist.get_node_local_rank()
dist.get_backend(), dist.get_backend(group), dist.get_backend_config(), dist.get_backend_config(group)
dist.get_default_backend_for_device("cpu"), dist.is_backend_available("gloo")
dist.get_backend(dist.new_group()), dist.get_backend(dist.new_group(backend="cpu:gloo"))
dist.get_rank(group), dist.get_world_size(group), dist.get_process_group_ranks(group), dist.get_pg_count()
dist.get_global_rank(group, 1), dist.get_group_rank(group, 1), group is dist.group.WORLD
group.rank(), group.size(), group.name(), group.group_name, group.group_desc, group.bound_device_id
dist.group.WORLD.name(), dist.group.WORLD.group_name, dist.group.WORLD.group_desc
dist.new_group(group_desc="metrics").group_desc
dist.all_reduce(x, group=dist.new_group(range(size)[::-1], use_local_synchronization=True))
dist.all_reduce(x, group=dist.new_subgroups(size)[0])
dist.all_reduce(x, group=dist.new_subgroups_by_enumeration([list(range(size))])[0])
dist.all_reduce(x, group=dist.init_device_mesh("cpu", (size,)).get_group())
dist.new_group([0, 0])
dist.new_group([0, size])
dist.init_process_group("gloo")
dist.destroy_process_group(other := dist.new_group()), dist.is_initialized(), dist.all_reduce(x)
dist.destroy_process_group(other := dist.new_group()), dist.get_backend(other)
dist.destroy_process_group(other := dist.new_group()), dist.destroy_process_group(other)
dist.new_group().shutdown(), dist.new_group().abort(), group.set_timeout(minute)
dist.barrier(), dist.barrier(group), dist.barrier(async_op=True)
dist.monitored_barrier(), dist.monitored_barrier(group, minute, wait_all_ranks=True)
group.barrier(), group.barrier(minute), group.monitored_barrier(), group.monitored_barrier(minute, True)
dist.all_reduce(x, async_op=True)
dist.all_reduce(x, async_op=True).get_future().then(lambda future: future.value()[0] / size).wait()
(work := dist.all_reduce(x, async_op=True)).wait(minute), work.is_success(), work.exception(), work.synchronize()
dist.all_reduce(x, async_op=True).source_rank()
dist.all_reduce(flags := x > 0, dist.ReduceOp.MAX), flags
dist.all_reduce(flags := x > 0), flags
dist.all_reduce(torch.view_as_complex(x.view(-1, 2)))
dist.all_reduce(x.view(2, -1).t())
dist.all_reduce(x[:0])
dist.all_reduce(inferred := torch.inference_mode()(x.clone)()), inferred
(saved := x.requires_grad_().exp()), dist.all_reduce(saved.detach()), saved.sum().backward(), x.grad
dist.all_reduce_coalesced([x, part], dist.ReduceOp.MAX, async_op=True).wait()
dist.broadcast(x, 1, group, async_op=True)
dist.broadcast(x, group_src=1)
dist.reduce(x, 1, group=group), x.mul_(rank == 1).sum()
dist.all_gather(xs, x, group, async_op=True)
dist.all_gather_into_tensor(whole, x, async_op=True).wait()
dist.all_gather_coalesced(lists := [[each, part.clone()] for each in xs], [x, part]), lists
dist.gather(x, xs if rank == 1 else None, 1, async_op=True).wait()
dist.scatter(x, xs if rank == 1 else None, 1, async_op=True)
dist.reduce_scatter(x, xs, dist.ReduceOp.MIN)
dist.reduce_scatter(own := x[: rank + 1].clone(), [each[: n + 1].clone() for n, each in enumerate(xs)]), own
dist.reduce_scatter_tensor(part, x, async_op=True).wait()
dist.all_to_all(xs, list(whole.chunk(size)))
dist.all_to_all_single(xs[0], x, async_op=True).wait()
dist.all_to_all_single(whole[: size * rank], x[: sum(range(size))], [rank] * size, list(range(size)))
dist.all_gather_object(objects := [None] * size, rank, group), objects
dist.broadcast_object_list(objects := [rank], group=group, group_src=1), objects
group.allreduce([x]), group.allreduce(part, dist.ReduceOp.MAX), group.allreduce([whole], op=dist.ReduceOp.MIN)
group.allreduce_coalesced([x, part]).wait()
group.broadcast([x]), group.broadcast(part, 1), group.broadcast(whole, root=1, timeout=minute)
group.reduce(x, 1, dist.ReduceOp.MAX).wait(), x.mul_(rank == 1).sum()
group.allgather([xs], [x])
group.allgather(xs, x)
group.gather(xs if rank == 1 else [], x, 1).wait()
group.scatter(x, xs if rank == 1 else [], 1)
group.reduce_scatter(x, xs, dist.ReduceOp.MAX).wait()
group.alltoall_base(xs[0], x, [], []).wait()
group.allgather_into_tensor_coalesced([whole, xs[0]], [x, part]).wait()
group.reduce_scatter_tensor_coalesced([part, xs[0]], [x, whole]).wait()
functional.all_reduce(x, "sum", group) + 0, functional.all_gather_tensor(x, 0, group) + 0
functional.reduce_scatter_tensor(x, "sum", 0, group) + 0, functional.broadcast(x, 1, group) + 0
differentiable.all_reduce(x.requires_grad_()).square().sum().backward(), x.grad
torch.cat(differentiable.all_gather(x.requires_grad_())).square().sum().backward(), x.grad
""".strip().splitlines()

# Called only under paceline. By expression: what the error must name.
REFUSED = {
    "dist.send(x, 1 - rank)": "send",
    "dist.isend(x, 1 - rank)": "isend",
    "dist.send_object_list([1], 1 - rank)": "send_object_list",
    "dist.recv(x)": "recv",
    "dist.irecv(x, 1 - rank)": "irecv",
    "dist.recv_object_list([None], 1 - rank)": "recv_object_list",
    "dist.batch_isend_irecv([dist.P2POp(dist.isend, x, 1 - rank)])": "batch_isend_irecv",
    "dist.new_group([0])": "new_group",
    "dist.new_group([1, 0], sort_ranks=False)": "new_group",
    "dist.new_subgroups(1)": "new_group",
    "dist.init_device_mesh('cpu', (size, 1))": "new_group",
    "dist.shrink_group([1])": "shrink_group",
    "dist.breakpoint()": "breakpoint",
    "dist.all_reduce(x.to_sparse())": "sparse",
    "group.split_group([0])": "split_group",
    "group.get_group_store().set('key', 'value')": "store",
    "dist.distributed_c10d._get_default_store().get('key')": "store",
}


def describe(value):
    if isinstance(value, dist.Work):
        return [value.wait(), value.is_completed(), describe(value.result()), describe(value.get_future().wait())]
    return [describe(item) for item in value] if isinstance(value, list | tuple) else value


def evaluate(expression, group):
    """Returns the expression's value and its tensors, or its error."""
    rank, size = dist.get_rank(), dist.get_world_size()
    tensors = {"x": torch.randn(2 * size), "part": torch.randn(2), "whole": torch.randn(2 * size * size)}
    tensors["xs"] = [torch.randn(2 * size) for _ in range(size)]
    modules = {"torch": torch, "dist": dist, "functional": functional, "differentiable": differentiable}
    names = {"rank": rank, "size": size, "group": group, "minute": timedelta(minutes=1)}
    try:
        value = eval(expression, modules | names | tensors)  # noqa: S307  # from this file's tables
        return {"value": describe(value), **tensors}
    except Exception as error:  # noqa: BLE001  # the error is the answer
        return {"error": type(error).__name__} | ({"text": str(error)} if expression in REFUSED else {})


def evaluate_all(expressions):
    group = dist.new_group(backend="gloo", timeout=timedelta(days=1))
    return {expression: evaluate(expression, group) for expression in expressions}


def main():
    warnings.simplefilter("ignore")  # some of the functions are deprecated
    torch.set_default_dtype(torch.float64)
    dist.init_process_group()
    torch.manual_seed(dist.get_rank())
    unnamed = [dist.get_backend(), dist.get_backend_config(), dist.group.WORLD.name()]
    if type(dist.group.WORLD) is not dist.ProcessGroup:  # under paceline
        for expression, answer in evaluate_all(REFUSED).items():
            problem = answer.get("text", "").partition("why:")[0]
            assert answer.get("error") == "ConfigError", (expression, answer)
            assert REFUSED[expression] in problem, (expression, answer)
        torch.manual_seed(dist.get_rank())
    rank, size = dist.get_rank(), dist.get_world_size()
    dist.barrier()
    dist.destroy_process_group()
    was_initialized = dist.is_initialized()
    # With torchrun's own store, gloo could read the addresses of the destroyed group.
    dist.init_process_group("gloo", store=dist.FileStore("store", size), rank=rank, world_size=size)
    answers = evaluate_all(SAME)
    model = DistributedDataParallel(torch.nn.Linear(2, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    sums = []
    for step in range(6):
        optimizer.zero_grad()
        model(torch.randn(4, 2)).square().mean().backward()
        optimizer.step()
        faults.point("after_step", step + 1)
        group = dist.new_group()
        dist.all_reduce(total := torch.randn(1), group=group)
        dist.destroy_process_group(group)
        sums.append(total.item())
    results.write(model.module, unnamed=unnamed, was_initialized=was_initialized, answers=answers, sums=sums)


if __name__ == "__main__":
    main()
