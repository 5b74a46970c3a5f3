"""Parses command lines: paceline's options, then the script, then the script's arguments.

If a command line is wrong, the error includes a corrected one.
"""

from __future__ import annotations

import difflib
import re
import shlex
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import islice
from pathlib import Path

from paceline.cli.parsing.command_table import COMMANDS, VALUED, subcommands
from paceline.cli.parsing.options import (
    OPTIONS,
    Flags,
    converted,
    descriptions,
    example_of,
    field_name,
    flag,
    flag_and_value,
)
from paceline.cli.parsing.script_inspection import reads_arguments, words_of
from paceline.config import OLD_OPTION, OPTION_NAMES
from paceline.core.process.entrypoint import MODULE, Script
from paceline.errors import UsageError

ALIASES = {  # option of torchrun, accelerate or mpirun -> paceline's option
    "-n": "--workers",
    "-np": "--workers",
    "--nproc-per-node": "--workers",
    "--num-processes": "--workers",
    "--num-cpu-threads-per-process": "--threads",
    "--max-restarts": "--restarts",
    "--log-dir": "--run-dir",  # logs are in each run's directory
    "--module": MODULE,
}
FORMER_FLAGS = {"--" + field.replace("_", "-"): flag(field) for field in OPTION_NAMES}
_FORMER_COMMANDS = {"rows": "embeddings"}
# Commands whose first argument is a script or the name of a demo. All later arguments belong to the script.
_HAVE_SCRIPT = ("run", "demo", "plan", "lr-find", "compare", "export slurm", "export k8s", "export flower")
# Options of paceline that users may also write after the script's name. This is safe because scripts rarely define
# options with these names; the exception is --workers, which some scripts use for their DataLoader.
AFTER_SCRIPT = {
    *("--workers", "--min-workers", "--max-workers", "--servers", "--max-servers", "--servers-apart", "--server-hosts"),
    *("--hosts", "--pace", "--assign", "--staleness-damping", "--hang-timeout", "--return-timeout"),
}
_SIMILAR = 0.83  # difflib's cutoff for a misspelt option: finds a missing, added or swapped letter

_DEFAULT_SUBCOMMANDS = {"runs": "runs list", "config": "config show"}
_REPEATABLE = ("apart", "party")
_OF_TORCHRUN = (  # options of torchrun and accelerate that paceline refuses: they are for several machines
    *("--nnodes", "--node-rank", "--master-addr", "--master-port", "--rdzv-backend", "--rdzv-endpoint", "--rdzv-id"),
    *("--num-machines", "--machine-rank", "--main-process-ip", "--main-process-port"),
)
_AUTOCAST = (
    "the script sets the precision: it computes its loss in an autocast block",
    'with torch.autocast("cpu", dtype=torch.bfloat16):  # "cuda" on a GPU',
)
ELSEWHERE = {  # option that other training tools have -> why paceline lacks it, and what to do instead
    "--resume": ("another command continues the last run, with its script and options", "paceline resume"),
    **dict.fromkeys(("--precision", "--mixed-precision", "--amp", "--bf16", "--fp16"), _AUTOCAST),
}
_OTHER_LAUNCHERS = ("launch", "torchrun", "accelerate", "python", "python3", "mpirun", "train", "start", "exec")


def parse(tokens: Sequence[str]) -> tuple[str, list[str], Flags]:
    """Returns the command's name, its arguments and its options. ``tokens``: the words after ``paceline``.

    Raises UsageError.
    """
    (ours, script), name = split(tokens), command_of(tokens)
    rest = ours[len(name.split()) :]
    if subcommands(name):
        if name not in _DEFAULT_SUBCOMMANDS or (rest and not rest[0].startswith("-")):
            raise _unknown_command(name, next(iter(rest), "--"), tokens)
        name = _DEFAULT_SUBCOMMANDS[name]
    command, help = COMMANDS[name], f"paceline {name} --help"
    known = {flag_and_value(typed)[0] for typed in descriptions(command.options)}
    if "--server-hosts" in known:
        known.add(flag(OLD_OPTION))
    flags: dict[str, str | bool] = {}
    arguments: list[str] = []
    for group in grouped(rest):
        typed, equals, value = group[0].partition("=")
        option = field_name(typed)
        is_of_script = name == "join" and len(arguments) > 1 and typed not in known
        if not typed.startswith("-") or is_of_script:
            arguments += group
        elif typed not in known:
            raise _unknown_option(typed, known, tokens, help)
        elif typed not in VALUED:
            if not equals or converted(option, value, typed):
                flags[option] = True
        else:
            if not equals and (len(group) == 1 or re.match(r"-(?![\d.])", group[1])):  # the option's value is missing
                example = example_of(option)
                raise UsageError(f"{typed} needs a value", fix="" if example else help, options={option: example})
            value = value if equals else group[1]
            if option in flags and option not in _REPEATABLE:
                raise UsageError(f"{typed} is given more than once", options={option: value})
            flags[option] = f"{flags[option]},{value}" if option in flags else value
    arguments += script
    given = {*list(command.arguments)[: len(arguments)], *map(flag, flags)}
    if missing := next((word for word in command.required if word not in given), ""):
        raise UsageError(f"{missing} is missing", fix=help)
    if "ARGS" not in command.arguments and (extra := arguments[len(command.arguments) :]):
        raise UsageError(f"unexpected argument {' '.join(extra)!r}", fix=help)
    return name, arguments, flags


def split(tokens: Sequence[str]) -> tuple[list[str], list[str]]:
    """Returns the command with paceline's options, and the script with its arguments.

    An option in AFTER_SCRIPT is paceline's even after the script. Exceptions: the script has an option of the same
    name, the option was also given before the script, or the option comes after a ``--``.
    """
    renamed, name = [_renamed(token) for token in tokens], command_of(tokens)
    at = len(name.split()) if name in _HAVE_SCRIPT else len(tokens)
    for group in grouped(renamed[at:]):
        if group[0] == MODULE or not group[0].startswith("-"):
            break
        at += len(group)
    if "--" in renamed[:at]:
        at = renamed.index("--")
        return renamed[:at], list(tokens[at + 1 :])
    ours, script = renamed[:at], renamed[at : at + 1] + list(tokens[at + 1 :])
    if script and name != "demo":
        own = {"--seeds"} if name == "compare" else {"--nodes"} if name.startswith("export") else set()
        before_script = {token.partition("=")[0] for token in ours}
        taken, script = _take(script, {name for name in AFTER_SCRIPT | own if _renamed(name) not in before_script})
        ours += map(_renamed, taken)
    return ours, script


def command_of(tokens: Sequence[str]) -> str:
    """Returns the name of the command that the tokens begin with, such as ``runs show``, or an empty string."""
    names = (" ".join(tokens[:2]), *(_FORMER_COMMANDS.get(word, word) for word in tokens[:1]))
    return next((name for name in names if name in COMMANDS), "")


def grouped(tokens: Iterable[str], valued: Collection[str] = VALUED) -> Iterator[list[str]]:
    """Splits a command line into groups: ``[option, value]`` for an option in ``valued``, else ``[word]``."""
    rest = iter(tokens)
    for token in rest:
        yield [token, *islice(rest, int(token in valued))]


def corrected(tokens: Sequence[str], options: Mapping[str, object]) -> str:
    """Returns the command line with ``options`` set to the given values, quoted for a shell. A value of None removes
    the option."""
    ours, script = split(tokens)
    words = len(command_of(ours).split())
    values = {flag(option): _typed(option, value) for option, value in options.items()}
    replaced = {*values, flag(OLD_OPTION)} if "server_hosts" in options else {*values}
    rest = list[str]()
    for group in grouped(ours[words:]):
        name = group[0].partition("=")[0]
        rest += values.pop(name, []) if name in replaced else group
    ours = [*ours[:words], *(word for typed in values.values() for word in typed), *rest]
    is_clear = split([*ours, *script]) == (ours, script)
    return shlex.join(["paceline", *ours, *([] if is_clear else ["--"]), *script])


def _typed(option: str, value: object) -> list[str]:
    if value is None:
        return []
    return [flag(option)] if value is True else [flag(option), str(value)]


def replaced(tokens: Sequence[str], word: str, meant: str) -> str:
    """Returns the command line with ``word`` (an argument or an option's name) replaced by ``meant``. If ``word`` is
    empty, appends ``meant``."""
    line = list(tokens) if word else [*tokens, ""]
    for place, token in enumerate(line):
        name, equals, value = token.partition("=")
        if token == word or name.replace("_", "-") == word.replace("_", "-"):
            line[place] = meant if token == word else meant + equals + value
            break
    return shlex.join(["paceline", *line])


def nearest(text: str, known: Iterable[str]) -> str:
    """Returns the most similar known word, or an empty string. Ignores the dashes of options."""
    words = {word.lstrip("-"): word for word in known}
    return next((words[close] for close in difflib.get_close_matches(text.lstrip("-"), words, n=1)), "")


def misspelt(program: Script) -> tuple[str, str] | None:
    """Returns the script's first argument that looks like a misspelt option of paceline, and the correct option."""
    for typed in (arg.partition("=")[0] for arg in program.args if arg.startswith("--")):
        name = typed[2:].replace("_", "-")
        close = difflib.get_close_matches(name, [option[2:] for option in AFTER_SCRIPT], n=1, cutoff=_SIMILAR)
        if close and typed not in AFTER_SCRIPT and name not in words_of(program):
            return typed, f"--{close[0]}"
    return None


def _take(script: list[str], known: set[str]) -> tuple[list[str], list[str]]:
    """Splits a script's command line into (paceline's options, everything else). An option is paceline's if it is in
    ``known`` and the script's source does not define it too."""
    end = script.index("--") if "--" in script else len(script)
    ours = {token.partition("=")[0] for token in script[:end]} & known
    if ours:
        words = words_of(Script(Path(script[0]), tuple(script[1:])))
        ours = {name for name in ours if name[2:] not in words}
    taken: list[str] = []
    left: list[str] = []
    for group in grouped(script[:end], {name for name in ours if _renamed(name) in VALUED}):
        (taken if group[0].partition("=")[0] in ours else left).extend(group)
    if len(left) == (2 if left[0] == MODULE else 1):
        end += 1  # drops the "--" that separates paceline's options from the script's
    return taken, left + script[end:]


def _renamed(token: str) -> str:
    """Returns ``--workers=4`` for ``--nproc_per_node=4``: paceline's name for an option of another launcher."""
    name, equals, value = token.partition("=")
    if re.fullmatch(r"-n\d+", token):
        name, equals, value = "-n", "=", token[2:]
    name = name.replace("_", "-") if name.startswith("--") else name
    return (ALIASES | FORMER_FLAGS).get(name, name) + equals + value


def _unknown_option(word: str, known: Collection[str], tokens: Sequence[str], help: str) -> UsageError:
    if word in _OF_TORCHRUN:
        return UsageError(
            f"{word} is an option of torchrun's, which starts workers on several machines",
            why="paceline run --hosts localhost,10.0.0.7 starts workers on several machines too",
            fix="torchrun " + shlex.join(tokens[1:]) if tokens[0] == "run" else help,
        )
    if word == "--standalone":
        fix = shlex.join(["paceline", *(token for token in tokens if token != word)])
        return UsageError("--standalone is not needed: paceline run always uses this machine", fix=fix)
    what, close = f"unknown option {word!r}", nearest(word, known)
    script, moved = _behind_script(tokens, known)
    is_of_script = script is not None and word.strip("-").replace("_", "-") in words_of(script)
    if word in ELSEWHERE and not is_of_script:
        why, fix = ELSEWHERE[word]
        return UsageError(what, why=why, fix=fix)
    if script is not None and (is_of_script or not close) and reads_arguments(script):
        return UsageError(what, why="the script's options come after the script", fix=moved)
    return UsageError(what, fix=replaced(tokens, word, close) if close else help)


def _behind_script(tokens: Sequence[str], known: Collection[str]) -> tuple[Script | None, str]:
    """Corrects a command line in which the script's options come before the script's name.

    Returns the script's name and the command line with every option not in ``known`` moved after that name. Returns
    (None, "") if there is no script.
    """
    command = command_of(tokens).split()
    place = next((at for at, token in enumerate(tokens) if token.endswith(".py") or token == MODULE), None)
    if place is None or " ".join(command) not in _HAVE_SCRIPT:
        return None, ""
    ours, moved = list[str](), list[str]()
    words = ours
    for group in grouped(tokens[len(command) : place]):
        if group[0].startswith("-"):
            words = ours if _renamed(group[0]).partition("=")[0] in known else moved
        words += group
    behind = place + (2 if tokens[place] == MODULE else 1)
    line = [*command, *ours, *tokens[place:behind], *moved, *tokens[behind:]]
    return Script(Path(tokens[place]), tuple(tokens[place + 1 :])), shlex.join(["paceline", *line])


def _unknown_command(group: str, word: str, tokens: Sequence[str]) -> UsageError:
    """Returns an error with the command that the user probably meant, such as ``paceline run train.py``."""
    commands = subcommands(group)
    what, why = f"unknown command {word!r}", f"the commands are {', '.join(commands)}"
    if group:
        close = nearest(word, commands)
        if not close and group == "runs":
            return UsageError(what, why=why, fix=shlex.join(["paceline", "runs", "show", word]))
        return UsageError(what, why=why, fix=replaced(tokens, word, close) if close else f"paceline {group} --help")
    run = shlex.join(["paceline", "run", *tokens])
    if word.endswith(".py"):
        return UsageError(f"{word!r} is a script, not a command", why=why, fix=run)
    has_script = any(token.endswith(".py") or token == "-m" for token in tokens)
    if word.startswith("-"):
        if command := next((token for token in tokens if token in commands), ""):
            at = tokens.index(command)
            fix = shlex.join(["paceline", command, *tokens[:at], *tokens[at + 1 :]])
            return UsageError(f"option {word!r} must follow the command", fix=fix)
        if has_script or word.partition("=")[0] in map(flag, OPTIONS):
            return UsageError(f"option {word!r} needs a command", why=why, fix=run)
        meant = nearest(word, ["--help", "--version"]) or "--help"
        return UsageError(f"unknown option {word!r}", fix=f"paceline {meant}")
    close = nearest(word, [*_OTHER_LAUNCHERS, *commands])
    if close in _OTHER_LAUNCHERS or not close:
        close = "run" if has_script or (close and len(tokens) > 1) else ""
    if close:
        rest = tokens[2:] if tokens[1:2] == ["launch"] else tokens[1:]  # skips "launch" in `accelerate launch`
        return UsageError(what, why=why, fix=shlex.join(["paceline", close, *rest]))
    return UsageError(what, why=why, fix="paceline --help")
