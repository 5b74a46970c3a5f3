"""Adds a cause and a fix to a script's error in a run on several machines.

Finds the missing module, variable or file in the traceback's text, which also covers the errors of a DataLoader's
processes and of pipeline stages. The fix depends on whether this machine has what is missing.
"""

from __future__ import annotations

import os
import re
import sys
from importlib import metadata
from importlib.machinery import PathFinder
from typing import NamedTuple

from paceline.cli.parsing.options import option_to_flag
from paceline.config import Job
from paceline.config.forwarded_variables import format_export_command, parse_variables
from paceline.core.process.missing_files import UNRELATED_ERROR_SEPARATOR, find_missing_path
from paceline.errors import PacelineError, ScriptError
from paceline.hosts.files.file_planner import is_withheld_by_job
from paceline.system.shell_words import join_words, quote_word

_MODULE_PATTERN = re.compile(r"^ModuleNotFoundError: No module named '(\w+)([\w.]*)'", re.MULTILINE)
_VARIABLE_PATTERN = re.compile(r"""(?:<frozen os>|/os\.py)", line \d+, in __getitem__\n(?: .*\n)*KeyError: '(\w+)'""")
_REFUSAL_PATTERN = re.compile(r"40[13] (?:Client Error|Unauthorized|Forbidden)|HTTP Error 40[13]|is a gated dataset")
_NO_HUB_PATTERN = re.compile(r"LocalEntryNotFoundError: |OfflineModeIsEnabled|Couldn't reach '.*' on the Hub")
_PACKAGE_BY_MODULE = {"sklearn": "scikit-learn", "cv2": "opencv-python", "PIL": "pillow", "yaml": "pyyaml"}


class _CauseAndFix(NamedTuple):
    why: str
    fix: str
    options: dict[str, object] | None = None  # for a corrected command line


def add_failure_advice(error: PacelineError, job: Job) -> PacelineError:
    """Returns ``error``. If it is a script's error without a fix, adds one."""
    if isinstance(error, ScriptError) and not error.fix and job.engine != "local":
        advice = _choose_advice(error, job)
        error.why = error.why or advice.why
        error.fix = advice.fix
        error.options = advice.options or {}
    return error


def _choose_advice(error: ScriptError, job: Job) -> _CauseAndFix:
    host = error.remote_host
    place = host or "this machine"
    text = error.traceback.rpartition(UNRELATED_ERROR_SEPARATOR)[2]
    if match := _MODULE_PATTERN.search(text):
        return _advise_on_module(match[1], f"{place} has no module {match[1]}{match[2]}", host, job)
    if match := _VARIABLE_PATTERN.search(text):
        return _advise_on_variable(match[1], f"the environment variable {match[1]} is not set on {place}", job)
    if _REFUSAL_PATTERN.search(text):
        return _advise_on_refusal(text, place, job)
    if _NO_HUB_PATTERN.search(text):
        why = f"{place} cannot get these files from the Hugging Face Hub, and its cache lacks them"
        where = place if job.engine == "torchrun" or not host else "this machine, whose cache the others then use"
        return _CauseAndFix(why, f"download them on {where}, and start again")
    if path := error.missing_path or os.path.expanduser(find_missing_path(text)):
        return _advise_on_file(path, host, job)
    if not host:
        return _CauseAndFix("", "correct the script or its arguments; a run on one machine is the quickest test")
    options = " (--env NAME, --include-files PATH)" if job.engine != "torchrun" else ""
    return _CauseAndFix("", f"correct the script; if it works on one machine, give {host} what it lacks{options}")


def _advise_on_module(module: str, why: str, host: str, job: Job) -> _CauseAndFix:
    packages = [f"{name}=={metadata.version(name)}" for name in metadata.packages_distributions().get(module, ())]
    if host and packages:
        # A host that has no Python at this path uses a copy of this one, with all packages.
        python = ["ssh", host, sys.executable] if job.engine == "ssh" else ["python"]
        command = join_words([*python, "-m", "pip", "install", *dict.fromkeys(packages)])
        return _CauseAndFix(why, command if job.engine == "ssh" else f"on {host}: {command}")
    if host and (spec := PathFinder.find_spec(module, [os.getcwd(), *sys.path])):
        return _advise_on_file(next(iter(spec.submodule_search_locations or [str(spec.origin)])), host, job)
    return _CauseAndFix(
        why, f"python -m pip install {_PACKAGE_BY_MODULE.get(module, module)}, or the package that has it"
    )


def _advise_on_variable(name: str, why: str, job: Job) -> _CauseAndFix:
    export = format_export_command([name])
    if job.engine == "torchrun":
        return _CauseAndFix(why, f"{export} on every machine, before torchrun")
    if name in parse_variables(job.env):
        return _CauseAndFix(why, f"{export}, and start again")
    if name not in os.environ:
        return _CauseAndFix(why, f"{export}, and add --env {name}")
    return _advise_to_add("env", name, why, job)


def _advise_on_refusal(text: str, place: str, job: Job) -> _CauseAndFix:
    if not re.search("huggingface|on the Hub", text):
        forward = "export it on every machine" if job.engine == "torchrun" else "add --env NAME"
        return _CauseAndFix(
            f"a server has refused {place} access", f"if its token is in an environment variable, {forward}"
        )
    why = f"the Hugging Face Hub has refused {place} access: the name is wrong, or it needs a token"
    if "HF_TOKEN" in parse_variables(job.env) and "HF_TOKEN" in os.environ:
        return _CauseAndFix(why, "check the name, and that the account of HF_TOKEN has access")
    return _advise_on_variable("HF_TOKEN", why, job)


def _advise_on_file(path: str, host: str, job: Job) -> _CauseAndFix:
    path = path.removeprefix(os.getcwd() + os.sep)
    if not host or not os.path.exists(path):
        why = f"neither {host} nor this machine has {path}" if host else f"the script did not find {path}"
        return _CauseAndFix(why, f"check the path; a relative one starts at {os.getcwd()}")
    why = f"this machine has {path}, and {host} does not"
    if is_withheld_by_job(job, os.path.abspath(path)):
        fix = f"put it on {host} yourself: tokens and the files of --exclude-files are not copied"
        return _CauseAndFix(why, fix)
    if job.engine == "torchrun" or path in job.include_files:
        return _CauseAndFix(why, f"copy {os.path.abspath(path)} to the same path on {host}")
    return _advise_to_add("include_files", path, why, job)


def _advise_to_add(option: str, item: str, why: str, job: Job) -> _CauseAndFix:
    return _CauseAndFix(
        why, f"add {option_to_flag(option)} {quote_word(item)}", {option: (*getattr(job, option), item)}
    )
