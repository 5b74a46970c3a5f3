"""Error and warning messages for ``--batches-per-step``, whose result must not depend on the number of workers."""

from __future__ import annotations

from collections.abc import Sequence

from paceline.errors import ConfigError, format_warning

_DEPENDS_ON_WORKERS_TEXT = "the result depends on the number of workers"
_IF_STEPPED_FIX_TEXT = "if run.stepped: ..."


# --- errors ---


def batch_without_step_error() -> ConfigError:
    return ConfigError(
        "--batches-per-step needs one optimizer.step() after each batch, and the script has read two without one",
        why="each worker gets other batches, so a script that accumulates, skips, or reads ahead would group them "
        "differently with another number of workers",
        fix="call optimizer.step() after every batch of one loader; to accumulate 4, multiply --batches-per-step by 4",
    )


def step_without_batch_error() -> ConfigError:
    return ConfigError(
        "--batches-per-step needs a new batch before each optimizer.step(), and the script has not read one",
        why="the step takes its batches from a wrapped loader, in a loop that begins in training mode after run.wrap; "
        "a second step on one batch would need parameters that are not there yet",
        fix="loader = run.wrap(loader); model.train(); for batch in loader: ...   or train without --batches-per-step",
    )


def second_optimizer_error() -> ConfigError:
    return ConfigError(
        "--batches-per-step works with one optimizer, and run.wrap got a second one",
        fix="give one optimizer several param_groups, or train without --batches-per-step",
    )


def partial_clipping_error() -> ConfigError:
    return ConfigError(
        "--batches-per-step clips all parameters of the optimizer together, and the script clips some of them",
        fix="clip_grad_norm_(model.parameters(), ...)",
    )


def grad_changed_after_norm_error() -> ConfigError:
    return ConfigError(
        "the script has changed its gradients after their norm was computed",
        why="with --batches-per-step, a gradient is stored when the script asks for the norm, and can only be clipped",
        fix="change the gradients first, then call clip_grad_norm_",
    )


def run_sum_before_step_error() -> ConfigError:
    return ConfigError(
        "the script calls run.sum or run.mean between a batch and its optimizer.step()",
        why="with --batches-per-step, workers compute different numbers of batches, and cannot all reach this call",
        fix=f"after optimizer.step(): {_IF_STEPPED_FIX_TEXT}",
    )


# --- warnings and notes ---


def several_batches_per_step_note() -> str:
    return (
        "a worker computes several batches of each step: count steps by run.step, not by the loop, "
        "and do what belongs to a step only `if run.stepped`"
    )


def run_sum_mid_step_warning() -> str:
    return format_warning(
        f"{_DEPENDS_ON_WORKERS_TEXT} if the script decides by this run.sum or run.mean",
        why="after a batch that does not complete a step, it returns only this worker's values",
        fix=_IF_STEPPED_FIX_TEXT,
    )


def break_mid_step_warning() -> str:
    return format_warning(
        f"{_DEPENDS_ON_WORKERS_TEXT}: the script has left its loop within a step",
        why="it counts its own batches, and fewer workers get more of them",
        fix="if run.stepped and run.step >= 500: break",
    )


def hyperparams_differ_warning(step: int) -> str:
    return format_warning(
        f"{_DEPENDS_ON_WORKERS_TEXT}: the batches of step {step} had different learning rates or other settings",
        why="the script sets them by its own count of batches, or by values of its own",
        fix=f"compute them from run.step, or set them only after a step: {_IF_STEPPED_FIX_TEXT}",
    )


def late_scheduler_warning() -> str:
    return format_warning(
        f"{_DEPENDS_ON_WORKERS_TEXT} if the script's new learning-rate schedule has its length from len(loader)",
        why="after an epoch, len(loader) is the number of batches that this worker has got",
        fix="before the first epoch: steps_per_epoch = len(loader)",
    )


def parameter_edit_warning() -> str:
    return format_warning(
        "the result may depend on the workers: the script changes parameters outside optimizer.step()",
        why="a worker that joins computes its first batch without the last change, and a change after every batch is "
        "made more often by fewer workers",
        fix="make the change in the step() of your own optimizer class",
    )


def uneven_eval_batches_warning() -> str:
    return format_warning(
        "workers may read some batches twice, or not at all, in a loop that does not train",
        why="the loop has begun like a training epoch, while a worker had ended or had no batch in the first step",
        fix="with torch.no_grad(): for batch in loader: ...",
    )


def buffers_differ_warning(step: int) -> str:
    return format_warning(
        f"{_DEPENDS_ON_WORKERS_TEXT}: they have different buffers, such as batch norm's statistics, before step {step}",
        why="the script has run the model in training mode on batches that it does not train on",
        fix="call model.eval() before it runs the model on them, and model.train() afterwards",
    )


def grad_scaler_skip_warning() -> str:
    return format_warning(
        f"{_DEPENDS_ON_WORKERS_TEXT}: a GradScaler has skipped a batch",
        why="each worker has its own scale",
        fix="torch.autocast(device_type, dtype=torch.bfloat16), which needs no GradScaler",
    )


def loss_stop_rule_warning() -> str:
    return format_warning(
        "with another number of workers, --until-loss and --patience may stop at another step",
        why="the loss that a worker logs after a step counts with the next one",
        fix="for the same result with any workers: --steps or --epochs",
    )


def lr_schedule_lost_warning() -> str:
    return format_warning(
        "the result may differ from that of an undisturbed run: all workers were lost at the same time",
        why="nothing tells how far the script had stepped its learning-rate schedule, if it steps one after each batch",
        fix="--restarts 0: a crash then ends the run, and paceline resume continues from a checkpoint",
    )


def different_cpu_warning(worker: int, worker_platform: str, first_platform: str) -> str:
    return format_warning(
        f"the result has other last bits whenever worker {worker} computes other batches",
        why=f"its machine has {worker_platform}; the first machine has {first_platform}",
        fix="use machines of one kind, with the same version of PyTorch",
    )


# --- messages of ``--audit``, which has several workers compute a gradient and compares the results ---


def cannot_audit_error(worker: int, worker_platform: str, first_platform: str) -> ConfigError:
    return ConfigError(
        f"--audit cannot compare the gradients of worker {worker}: its machine rounds differently",
        why=f"it has {worker_platform}; the first machine has {first_platform}",
        fix="use machines of one kind, with the same version of PyTorch; or train without --audit",
    )


def faulty_worker_warning(worker: int, batch: int, step: int, *, is_last: bool) -> str:
    consequence = "its gradients are not used any more" if is_last else "its batches of this step are computed again"
    return format_warning(
        f"worker {worker} computes wrongly: two workers agree on another gradient of batch {batch} in step {step}",
        why=f"its memory or CPU may be faulty; {consequence}",
        fix="test the memory of its machine; earlier steps may have used wrong gradients that were not audited",
    )


def disputed_audit_warning(workers: Sequence[int], batch: int, step: int) -> str:
    *first, last = workers
    subject = f"workers {', '.join(map(str, first))} and {last}" if first else f"two processes of worker {last}"
    return format_warning(
        f"{subject} compute different gradients of batch {batch} in step {step}; such batches are left out",
        why="a machine computes wrongly, or the script has random generators of its own or carries a state from batch "
        "to batch",
        fix="with three workers, the audit can identify the faulty worker",
    )
