"""The values to combine, and the pairs of them that no run can have.

A value is a dict. A key in capitals sets an option: ``PACE`` is ``PACELINE_PACE``. Any other key names a place in the
template of ``script.py``, and has the code for that place. Ids leave out the values whose names begin with ``no_``.
"""

from itertools import product

from tests.combinations.pairwise import Row

OVERLAP_STEPS = 5  # with fewer than four, no average would arrive within a period
_DDP = {
    "imports": "import torch.distributed as dist",
    "sampler": "sampler=DistributedSampler(samples)",
    "wrap": """
        forward = nn.parallel.DistributedDataParallel(model, find_unused_parameters=True)
        validation = DataLoader(samples, 16, sampler=DistributedSampler(samples, shuffle=False))""",
    "before_epoch": "loader.sampler.set_epoch(epoch)",
    "sum": "dist.all_reduce(totals)",
    "get_exact_weights": "dist.barrier()",  # with a codec; run.wrap does that at the end of each epoch
    "after_training": "dist.barrier()",
}
_SCHEDULERS = {"schedulers": "LambdaLR(optimizer, lambda step: 0.98**step) for optimizer in optimizers"}
_STEP_SCHEDULERS = "for scheduler in schedulers:\n    scheduler.step()"
_COUNTED_LOOP = """
    epoch, batches = -1, iter(())
    for iteration in range(EPOCHS * STEPS * ACCUMULATION):
        try:
            batch = next(batches)
        except StopIteration:
            epoch += 1
            $before_epoch
            batches = iter(loader)
            batch = next(batches)
        position = divmod(iteration // ACCUMULATION, STEPS)
        $train_on_batch
        if (iteration + 1) % (STEPS * ACCUMULATION) == 0:
            $before_evaluation
            evaluations.append(evaluate(model, validation, rank, fold, position[0]))"""

DIMENSIONS: dict[str, dict[str, dict[str, str]]] = {
    "script": {
        "wrap": {
            "imports": "import paceline\nrun = paceline.init()",
            "wrap": "_, loader, validation, *_ = run.wrap(model, loader, validation, *optimizers, *schedulers)",
            "sum": "totals = run.sum(totals)",
            "barrier": "run.barrier()",
            "start": "main(run.rank)",
        },
        "plain": {"start": "main(0)"},
        "ddp": _DDP | {"start": "dist.init_process_group('gloo')\nmain(dist.get_rank())"},
        "spawn": _DDP
        | {
            "start": "torch.multiprocessing.spawn(main, nprocs=WORKERS)",
            "in_main": "dist.init_process_group('gloo', rank=rank, world_size=WORKERS)",
        },
    },
    "pace": {
        "sync": {"PACE": "sync"},
        "per_step": {"PACE": "sync", "BATCHES_PER_STEP": "{workers}"},
        "quorum": {"PACE": "quorum:{quorum}"},
        "bounded": {"PACE": "bounded:2"},
        "async": {"PACE": "async"},
        "downpour": {"PACE": "async:3"},
        "local": {"PACE": "local:3"},
        "diloco": {"PACE": "local:3:nesterov"},
        "overlap": {"PACE": f"overlap:{OVERLAP_STEPS}", "before_batch": "faults.record_batch(*position, batch)"},
    },
    "hosts": {"1_host": {}, "2_hosts": {}, "5_hosts": {}},
    "servers": {"no_servers": {}, "servers": {"SERVERS": "2"}},
    "codec": {"no_codec": {}, "codec": {"CODEC": "int8"}},
    "balance": {
        "no_balance": {},
        # Batch sizes change only if a worker has been slower for ten steps and a second.
        "balance": {"BALANCE": "1", "before_batch": "time.sleep(0.03 / ACCUMULATION * len(batch) * (rank == 0))"},
    },
    "learning rate": {
        "no_scale_lr": {},
        # A restarted process marks other elements, which must be too small to change a sketch.
        "scale_lr": {"SCALE_LR": "auto", "settings": "MARK_WEIGHT = 1e-30"},
    },
    "loop": {
        "epochs": {},
        # A worker that counts its own steps needs a fixed share of the batches.
        "counted": {"loop": _COUNTED_LOOP, "ASSIGN": "round_robin", "after_training": "$barrier"},
        "break": {"settings": "UNUSED_STEPS = 2", "after_batch": "if index + 1 == STEPS * ACCUMULATION:\n    break"},
        "folds": {"settings": "FOLDS = 2"},
        "early_stop": {
            "setup": "best = 0",
            "epochs": "MAX_EPOCHS",
            "after_epoch": """
                if evaluations[-1]["score"] <= best:
                    break
                best = evaluations[-1]["score"]""",
        },
    },
    "optimizers": {
        "no_second_optimizer": {},
        "2_optimizers": {"optimizers": "Adam(model[0].parameters()), SGD(model[1].parameters(), 0.01, momentum=0.9)"},
    },
    "accumulation": {
        "no_accumulation": {},
        "accumulation": {
            "settings": "ACCUMULATION = 2",
            "after_batches": "if num_pending:\n    $step",
        },
    },
    "scheduler": {
        "no_scheduler": {},
        "scheduler": _SCHEDULERS | {"after_optimizers": _STEP_SCHEDULERS},
        "epoch_scheduler": _SCHEDULERS | {"before_evaluation": _STEP_SCHEDULERS},
    },
    "shards": {
        "no_uneven_shards": {},
        # The last worker lacks a batch in each epoch's last step.
        "uneven": {"settings": "MISSING_BATCHES = 1", "loader_options": "drop_last=True,"},
    },
    "moving average": {
        "no_average": {},
        "average": {
            "setup": "average = torch.zeros(WIDTH)",
            "after_step": "average.lerp_(model[1].layer.bias.detach(), 0.1)",
            "result": "average=digest(average),",
        },
    },
    "evaluation within the epoch": {
        "no_inner_eval": {},
        "inner_eval": {
            "after_batch": """
                if position[1] == 6 and not num_pending:
                    evaluations.append(evaluate(model, validation, rank, fold, position[0]))"""
        },
    },
    "layer frozen later": {
        "no_freezing": {},
        "freezing": {
            "setup": "frozen = None",
            "before_epoch": """
                if epoch == 1:
                    model[0].layer.requires_grad_(False)
                if epoch == 2:  # the layer's last local steps are averaged by now
                    $get_exact_weights
                    frozen = digest(model[0].layer.weight)""",
            "result": "frozen=[frozen, digest(model[0].layer.weight)],",
        },
    },
    "size": {"no_large_model": {}, "large": {"first_imports": "import thresholds"}},
    "frozen base": {
        "no_base": {},
        "base": {
            "base": "model[0].base = nn.Linear(WIDTH, WIDTH).requires_grad_(False)",
            "inputs": "self[0].base(INPUTS[batch])",
        },
    },
    "reads of p.grad": {
        "no_grad_norm": {},
        # The norm scales a gradient, so a wrong read shows in the weights.
        "grad_norm": {"before_step": "model[1].layer.bias.grad.div_(1 + model[1].layer.weight.grad.norm().item())"},
    },
    "fault": {
        "ctrl_c": {"fault": "faults.press_ctrl_c"},
        "sigterm": {"fault": "faults.terminate_all"},
        "kill_first": {"fault": "faults.kill_worker", "settings": "FAULTY_RANK = 0"},
        "kill_last": {"fault": "faults.kill_worker"},
        "kill_all": {"fault": "faults.kill_all_workers"},
        "scale_up": {
            "fault": "faults.add_worker",
            "settings": "FAULTY_RANK = 0",
            "in_main": "if rank == WORKERS:\n    faults.announce_added_worker()",
        },
        "scale_down": {"fault": "faults.remove_worker", "settings": "FAULTY_RANK = 0"},
    },
    # The same rank causes it in its next step, which is the first of a new process unless the run was scaled.
    "second fault": {
        "no_second_fault": {},
        "then_kill": {"second_fault": "faults.kill_worker"},
        "then_kill_all": {"second_fault": "faults.kill_all_workers"},
        "then_ctrl_c": {"second_fault": "faults.press_ctrl_c"},
    },
    # The epoch of the last fold, and the step in it. At a pace without periods, steps 4 and 5 are like any other.
    # At overlap, step 4 ends a period and step 5 begins one.
    "moment": {
        "first_step": {"moment": "0, 0"},
        "in_period": {"moment": "2, 4"},
        "period_end": {"moment": "2, 5"},
        "in_eval": {"moment": "2, 'evaluation'"},
        "last_step": {"moment": "EPOCHS - 1, STEPS - 1 - MISSING_BATCHES"},
    },
}
VALUES = {name: value for values in DIMENSIONS.values() for name, value in values.items()}

_PACES = set(DIMENSIONS["pace"])
UNWRAPPED = {"plain", "ddp", "spawn"}
SYNCHRONOUS = {"sync", "per_step", "local", "diloco", "overlap"}
KILLS = {"kill_first", "kill_last", "kill_all", "then_kill", "then_kill_all"}
STOPS = {"ctrl_c", "sigterm", "then_ctrl_c"}
SCALINGS = {"scale_up", "scale_down"}
SECOND_FAULTS = {"then_kill", "then_kill_all", "then_ctrl_c"}

# Pair -> what paceline's error says
REFUSED = {
    **dict.fromkeys(product(UNWRAPPED, _PACES - SYNCHRONOUS), r"--pace \S+ does not work with this .*script"),
    **dict.fromkeys(product(UNWRAPPED, ["servers"]), "--servers 2 does not work with this .*script"),
    **dict.fromkeys(product(UNWRAPPED, ["balance"]), "--balance does not work with this .*script"),
    **dict.fromkeys(product(_PACES - SYNCHRONOUS, ["balance"]), "balance does not work with pace"),
    **dict.fromkeys(product(UNWRAPPED, ["per_step"]), r"--batches-per-step \d does not work with this .*script"),
    **dict.fromkeys(product(["per_step"], ["balance", "codec"]), "batches-per-step does not work with"),
    **dict.fromkeys(product({*_PACES - SYNCHRONOUS, "per_step"}, ["scale_lr"]), "scale-lr does not work with"),
}
# Pair -> why it has no meaning
MEANINGLESS = {
    **dict.fromkeys(product(["plain"], ["2_hosts", "5_hosts", "codec", "kill_last"]), "a plain script is one process"),
    ("1_host", "codec"): "a codec compresses only between hosts",
    **dict.fromkeys(product(["plain"], ["kill_all", "then_kill_all"]), "a plain script is one process"),
    **dict.fromkeys(
        product(["2_hosts", "5_hosts", "codec"], ["kill_all", "then_kill_all"]), "one host's run lists them"
    ),
    **dict.fromkeys(product(SCALINGS, [*UNWRAPPED, "2_hosts", "5_hosts", "codec"]), "scale refuses such a run"),
    **dict.fromkeys(product(["last_step"], SCALINGS | SECOND_FAULTS), "no step follows"),
    **dict.fromkeys(product(UNWRAPPED, ["uneven"]), "these scripts divide their own data"),
    **dict.fromkeys(product(["2_optimizers"], ["kill_all", "then_kill_all"]), "a death between two steps loses one"),
    ("accumulation", "uneven"): "one worker would step alone after its loop, while the others wait in run.sum",
    **dict.fromkeys(product(["per_step"], ["2_optimizers", "accumulation", "folds"]), "refused during the run"),
    **dict.fromkeys(
        [*product(["per_step", *SCALINGS], ["counted", "break", "inner_eval"]), ("counted", "uneven")],
        "the script counts on a fixed number of batches for each worker",
    ),
}


def has_leases(row: Row) -> bool:
    """True if faster workers get more batches."""
    return row.isdisjoint({*SYNCHRONOUS, "quorum", "counted"})


def count_hosts(row: Row) -> int:
    return next(int(name.partition("_")[0]) for name in DIMENSIONS["hosts"] if name in row)


def count_workers(row: Row) -> int:
    return 1 if "plain" in row else 3 if "1_host" in row else count_hosts(row)


def count_last_workers(row: Row) -> int:
    return count_workers(row) + ("scale_up" in row) - ("scale_down" in row)


def list_faults(row: Row) -> list[str]:
    return [name for name in (*DIMENSIONS["fault"], *SECOND_FAULTS) if name in row]


def collect_options(row: Row) -> dict[str, str]:
    """Returns the row's options as environment variables."""
    options = {key: text for name in row for key, text in VALUES[name].items() if key.isupper()}
    # Dropped batches come again, so workers that count their own steps would end in different epochs.
    quorum = count_workers(row) if "counted" in row else max(count_workers(row) - 1, 1)
    return {f"PACELINE_{key}": text.format(quorum=quorum, workers=count_workers(row)) for key, text in options.items()}


def format_id(row: Row) -> str:
    return "-".join(name for name in VALUES if name in row and not name.startswith("no_"))
