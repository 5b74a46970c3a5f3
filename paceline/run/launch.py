"""``paceline.launch``: starts workers from a Python program, as ``torch.multiprocessing.spawn`` does."""

from __future__ import annotations

import copyreg
import inspect
import io
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from importlib import import_module
from multiprocessing import spawn
from multiprocessing.reduction import ForkingPickler
from pathlib import Path
from types import FunctionType
from typing import Any

from paceline.config import Job
from paceline.core.process import process_context
from paceline.core.process.entrypoint import LaunchedFunction
from paceline.errors import WARNING_PREFIX, ConfigError, ScriptError, UsageError
from paceline.events import Notice, Output, Record, Started, Summary
from paceline.paces import Pace, parse_pace
from paceline.report.plots import plot_gradient_norms, plot_loss
from paceline.report.trackers import wrap_callback_with_trackers
from paceline.run.launched_kind import is_written_for_torchrun
from paceline.run.local_launch import launch_locally


def launch(
    fn: Callable[..., Any],
    args: Sequence[Any] = (),
    *,
    workers: int = 2,
    pace: str | Pace = "sync",
    watch: Callable[[Record], None] | None = None,
    **options: Any,
) -> Summary:
    """Runs ``fn(rank, *args)`` in ``workers`` processes, and blocks until all have ended.

    ``fn`` must be importable (defined at the top level of a module) and ``args`` picklable. Inside ``fn``, ``init()``
    returns the run object. A function that instead uses Accelerate, a Trainer or ``torch.distributed`` gets what
    torchrun gives a script. Each worker imports the main module again, so a program needs ``if __name__ ==
    "__main__":``. In a notebook, ``fn`` and the classes of ``args`` may be defined in cells if cloudpickle is
    installed. ``options`` are other settings of the run (fields of ``paceline.Job``). ``watch`` is called with each
    event of the run; by default, worker 0's output and the warnings are printed. Afterwards, plots/loss.png in the
    run's directory shows the loss. Raises PacelineError if the run fails.
    """
    if (
        process_context.is_importing_main
        or process_context.is_memory_dry_run
        or process_context.current_context is not None
    ):
        raise UsageError(
            f"a worker has called paceline.launch({getattr(fn, '__name__', fn)!s})",
            why="each worker imports the main module, and so runs its top-level code",
            fix="move the call under: if __name__ == '__main__':",
        )
    name = str(options.pop("name", getattr(fn, "__name__", "launch")).strip("_<>") or "launch")
    pace = parse_pace(pace) if isinstance(pace, str) else pace
    make_job = partial(Job, name=name, workers=workers, pace=pace, **options)
    correctable = {each for each in ("kv_cache", "script_kind", "process_groups") if options.get(each) is None}
    if "script_kind" in correctable and is_written_for_torchrun([fn, *args]):
        with suppress(UsageError):  # an option needs run.wrap
            make_job(script_kind="plain")
            make_job = partial(make_job, script_kind="plain")
    job = make_job()
    if job.engine != "local":
        raise UsageError(
            f"paceline.launch starts workers on this machine only; engine is {job.engine!r}",
            fix="paceline run --engine ray SCRIPT",
        )
    if job.copy_to is not None:
        raise UsageError(
            "paceline.launch has no use for copy_to: only scripts can be resumed",
            fix=f"paceline run --copy-to {job.copy_to} SCRIPT",
        )
    try:
        inspect.signature(fn).bind(0, *args)
    except TypeError as error:
        raise UsageError(
            f"{job.name} cannot be called as {job.name}(rank, *args) with {len(args)} args: {error}",
            why="the first parameter is the worker's rank, as in torch.multiprocessing.spawn",
            fix=f"def {job.name}(rank, ...):",
        ) from None
    show = wrap_callback_with_trackers(job, watch or print_worker_output, sys.argv)
    directories = set[str]()

    def on_record(record: Record) -> None:
        if isinstance(record, Started):
            directories.add(record.directory)
        show(record)

    try:
        return _launch_with_corrections(make_job, pickle_function(fn, tuple(args)), on_record, correctable)
    except ScriptError as error:
        if error.traceback:
            error.add_note(f"in the worker:\n{error.traceback}")
        raise
    finally:
        for directory in directories:
            plot_loss(Path(directory))
            if job.watch_gradients:
                plot_gradient_norms(Path(directory))


def _launch_with_corrections(
    make_job: Callable[..., Job],
    function: LaunchedFunction,
    watch: Callable[[Record], None],
    correctable: set[str],
) -> Summary:
    """Starts again, once for each option, if the function turns out to need another value of it."""
    try:
        return launch_locally(make_job(), function, watch=watch, argv=sys.argv)
    except (ConfigError, UsageError) as error:
        required = error.required_options
        if correctable.isdisjoint(required):
            raise
        words = ", ".join(f'{name}="{value}"' for name, value in required.items())
        sys.stderr.write(f"note: {error.what}; {function.name} starts again. To start it only once, pass {words}\n")
    return _launch_with_corrections(partial(make_job, **required), function, watch, correctable - required.keys())


def pickle_function(fn: Callable[..., Any], args: tuple[Any, ...]) -> LaunchedFunction:
    """Pickles ``fn`` and ``args`` for the workers. Raises ConfigError if that fails."""
    name = getattr(fn, "__qualname__", repr(fn))
    buffer = io.BytesIO()
    pickler: Any = _LaunchPickler(buffer)
    if not _has_main_file():
        with suppress(ImportError):
            # cloudpickle pickles functions defined in notebook cells by value
            pickler = import_module("cloudpickle").Pickler(buffer)
    try:
        pickler.dump((fn, args))
    except ConfigError:
        raise
    except Exception as error:  # noqa: BLE001  an object's ``__reduce__`` may raise anything
        raise ConfigError(
            f"{name} and its arguments cannot be sent to workers: {error}",
            why="they are sent with pickle",
            fix="define functions and classes at the top level of a module, and pass plain data",
        ) from None
    return LaunchedFunction(_main_module_spawn_data(), buffer.getvalue(), name)


class _LaunchPickler(ForkingPickler):
    def __init__(self, buffer: io.BytesIO) -> None:
        super().__init__(buffer)
        # Pickles tensors by value. The reducers that torch registers would send handles to shared memory instead.
        self.dispatch_table = copyreg.dispatch_table

    def reducer_override(self, item: Any) -> Any:
        if isinstance(item, type | FunctionType) and item.__module__ == "__main__" and not _has_main_file():
            raise ConfigError(
                f"{item.__qualname__} is defined in a notebook or interactive session, where workers cannot import it",
                fix=f"pip install cloudpickle; or move {item.__qualname__} to a file and import it from there",
            )
        if any(base.__module__ == "paceline.extensions.embeddings.embedding_modules" for base in type(item).__mro__):
            raise ConfigError(
                "a paceline.Embedding cannot be sent to workers: its rows are in a file",
                fix="create the model in the function that paceline.launch calls",
            )
        return NotImplemented


def print_worker_output(record: Record) -> None:
    if isinstance(record, Output):
        sys.stdout.write(record.text)
        sys.stdout.flush()
    elif isinstance(record, Notice) and record.text.startswith(WARNING_PREFIX):
        sys.stderr.write(f"{record.text}\n")


def _main_module_spawn_data() -> dict[str, object]:
    """Returns the data with which ``multiprocessing`` imports this program's main module in a worker."""
    spawn_data = spawn.get_preparation_data("paceline-worker")
    keys = ["sys_path", "sys_argv", "orig_dir", "dir"]
    if _has_main_file():
        keys += ["init_main_from_name", "init_main_from_path"]
    selected = {key: spawn_data[key] for key in keys if key in spawn_data}
    selected["sys_path"] = [str(Path(entry)) if entry else "" for entry in spawn_data["sys_path"]]
    return selected


def _has_main_file() -> bool:
    """True if the main module is a file. False in a notebook, in the REPL, and for a program from stdin or ``python
    -c``."""
    return Path(getattr(sys.modules["__main__"], "__file__", None) or "").is_file()
