"""Decides what ``paceline run --hosts`` starts on which host, and explains what a host lacks. Starts nothing itself."""

from __future__ import annotations

import os
import platform
import re
import shlex
import socket
from pathlib import Path

import msgspec

from paceline.errors import ConfigError, HostError, PacelineError, UsageError, WorkersLost, warning
from paceline.network.advertised_address import of_this_machine
from paceline.paces import MAX_WORKERS
from paceline.starters.shell_quoting import in_any_shell

# BatchMode: ssh never asks for a password. No connection sharing: a shared connection would outlive a killed ssh.
SSH = (
    *("ssh", "-T", "-o", "BatchMode=yes", "-o", "ConnectTimeout=10", "-o", "ServerAliveInterval=15"),
    *("-o", "ControlMaster=no", "-o", "ControlPath=none", "-o", "ClearAllForwardings=yes", "--"),
)
_HOST = re.compile(r"((?:[\w.-]+@)?(?:\w[\w.-]*|\[[\da-fA-F:]+(?:%\w+)?\]))(?::(\d+))?")
SYSTEM = ("/usr", "/usr/local")  # prefixes of a system Python, whose folders also hold other programs
_NOT_FOUND = (126, 127)  # exit codes of a shell that cannot start a program
FAILED = 255  # exit code of ssh for its own errors

# Text in ssh's error output -> (its meaning, the command that fixes it). The first match is used.
_REFUSALS = {
    "IDENTIFICATION HAS CHANGED": ("its host key has changed: it was installed anew, or another machine answers",
                                   "if you know why: ssh-keygen -R {name}; ssh {host}"),
    "Host key verification failed": ("its host key is unknown here", "ssh {host}   (compare the key, and answer yes)"),
    "Permission denied": ("it does not know your SSH key", "{keygen}ssh-copy-id {host}"),
    "Could not resolve": ("there is no machine of this name", "use its address, or name it in ~/.ssh/config"),
    "Connection refused": ("no SSH server runs there", "on {name}: sudo apt install openssh-server"),
}  # fmt: skip


class HostReport(msgspec.Struct, frozen=True):
    """A host's versions, files and connectivity, as ``host_report.py`` reports them."""

    address: str  # the address of the machine of ``paceline run``, as seen from this host
    own: str = ""  # this host's address, as seen from the machine of ``paceline run``
    files: dict[str, str] = {}  # the script and its modules, with their hashes; "" if a file does not exist
    missing: list[str] = []  # the data paths and working directory, if they do not exist on this host
    is_reached: bool = False  # True if this host can connect to the machine of ``paceline run``
    torch: str = ""  # the version of torch; "" if it is not installed
    paceline: str = ""
    host: str = ""  # the host ID that ``this_host()`` returns on this host
    cores: int = 1
    kills_at_logout: bool = False  # True if logind kills the user's processes when their SSH session ends


def host_of_each(text: str) -> list[str]:
    """Returns the host of each worker: ``"localhost,node7:2"`` -> localhost, node7, node7. Raises UsageError."""
    hosts: list[str] = []
    for one in filter(None, (part.strip() for part in text.split(","))):
        # puts a bare IPv6 address in brackets
        given = f"[{one}]" if re.fullmatch(r"[\da-fA-F]*:[\da-fA-F:]*:[\da-fA-F]*", one) else one
        found = _HOST.fullmatch(given)
        count = int(found[2] or 1) if found else 0
        if found is None or not 1 <= count <= MAX_WORKERS:
            raise UsageError(
                f"hosts has {one!r}; it must be a host, or HOST:N for N workers there",
                why="SSH's own settings, such as its port, belong into ~/.ssh/config" if found else "",
                options={"hosts": "localhost,10.0.0.7"},
            )
        hosts += [found[1].replace("[", "").replace("]", "")] * count
    if not 1 <= len(hosts) <= MAX_WORKERS:
        what = f"hosts has {len(hosts)} workers; it must have 1 to {MAX_WORKERS}"
        raise UsageError(what, options={"hosts": "localhost,10.0.0.7"})
    return hosts


def names_of_this_machine() -> set[str]:
    """Returns the names and addresses of this machine; workers on these hosts start without SSH."""
    own = {address for one in of_this_machine() for address in one.addresses}
    return own | {"localhost", socket.gethostname()}


def threads_each(asked: int | None, cores: int, workers: int) -> int:
    """Returns the number of threads for each of a host's workers: ``asked`` if given, else an equal share of cores."""
    return asked or max(1, cores // workers)


def copy_command(host: str, *paths: str, root: str = "/") -> str:
    """Returns the command that copies files and folders to ``host``: into folder ``root``, at the same paths there."""
    outermost = [path for path in dict.fromkeys(paths) if not any(_is_inside(path, other) for other in paths)]
    packed = shlex.join(["tar", "-C", "/", "-cf", "-", "--", *(path.lstrip("/") for path in outermost)])
    return f"{packed} | {shlex.join(['ssh', host, f'tar -C {in_any_shell(root)} -xf -'])}"


def _is_inside(path: str, other: str) -> bool:
    return path != other and Path(path).is_relative_to(other)


def refusal(host: str, said: str) -> PacelineError:
    """Explains why there is no SSH connection to ``host``. ``said``: what ssh printed."""
    name = host.rpartition("@")[2]
    last = (said.strip().splitlines() or [""])[-1].strip()
    for text, (why, fix) in _REFUSALS.items():
        if text in said:
            fix = fix.format(host=host, name=name, keygen="" if _has_key() else "ssh-keygen -t ed25519; ")
            return HostError(f"no SSH connection to {host}: {why}", why=last, fix=fix)
    return HostError(f"no SSH connection to {host}", why=last, fix=f"ssh {host} true")


def _has_key() -> bool:
    """True if ``ssh-copy-id`` finds a key of this user to copy."""
    return any((Path.home() / ".ssh").glob("id*.pub")) or "SSH_AUTH_SOCK" in os.environ


def is_turned_away(code: int, said: str) -> bool:
    """True if an SSH server has closed the connection before the login, since too many others were logging in (its
    setting MaxStartups). ``code``, ``said``: exit code and output of ssh."""
    return code == FAILED and "exchange_identification" in said and not any(text in said for text in _REFUSALS)


def never_connected(rank: int, host: str, said: str) -> PacelineError:
    """Explains why worker ``rank`` has ended before it was connected. ``said``: its last output."""
    why = f"its last output: {said}" if said else ""
    fix = "check that its host can reach this machine; --interface chooses another address"
    if "ImportError" in said or "ModuleNotFoundError" in said:
        fix = f"install what is missing on {host}"
    return WorkersLost(f"worker {rank} on {host} has ended before it was connected", why=why, fix=fix)


def has_packages(here: HostReport, there: HostReport) -> bool:
    """True if a host has this machine's versions of paceline and torch. Build suffixes such as +cpu are ignored."""
    own, its = ([one.paceline, one.torch.partition("+")[0]] for one in (here, there))
    return own == its


def has_script(here: HostReport, there: HostReport, directory: str) -> bool:
    """True if a host has the same script and modules, and the folder in which the workers start."""
    return directory not in there.missing and here.files == there.files


def unreachable(host: str, there: HostReport, port: int) -> HostError:
    """Returns the error for a host that cannot connect to this machine."""
    return HostError(
        f"{host} cannot connect to this machine at {there.address} port {port}",
        why="a firewall blocks the port, or the address is not this machine's",
        fix=f"sudo ufw allow from {there.own}; or choose an address of this machine: --interface",
    )


def killed_at_logout(host: str) -> str:
    """Returns the warning for a host whose processes do not outlive their SSH session."""
    return warning(
        f"{host} cannot take over the run if this machine is lost",
        why="its systemd-logind kills your processes when their SSH session ends (KillUserProcesses)",
        fix=f"on {host}, add your user to KillExcludeUsers= in /etc/systemd/logind.conf; or use --standby none",
    )


def check_machine(host: str, processor: str, libc: str, needed_libc: str) -> None:
    """Raises ConfigError if a host cannot run this machine's Python, which needs glibc ``needed_libc`` or newer."""
    own = platform.machine()
    what, why = "", "Python and its packages are copied from this machine"
    if processor != own:
        what = f"{host} has another processor ({processor}) than this machine ({own})"
    elif not libc:
        what = f"{host} has another C library than glibc"
    elif _version(libc) < _version(needed_libc):
        what = f"{host} has glibc {libc}, and this machine's Python needs {needed_libc}"
        why += "; a Python of conda-forge or uv needs less"
    if what:
        raise ConfigError(what, why=why, fix=f"install paceline on {host} yourself, and start both with torchrun")


def has_older_libc(libc: str) -> bool:
    """True if glibc ``libc`` is older than this machine's, for which pip has chosen the packages."""
    return _version(libc) < _version(platform.libc_ver()[1])


def cannot_import(host: str, said: str) -> ConfigError:
    """Returns the error for a host that cannot import the copied packages. ``said``: Python's error output."""
    return ConfigError(
        f"{host} cannot import the packages that were copied from this machine",
        why=(said.strip().splitlines() or ["Python has crashed"])[-1].strip(),
        fix=f"install paceline on {host} yourself, and start both with torchrun",
    )


def _version(text: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", text)]


def refusal_to_copy(host: str, code: int, said: str) -> PacelineError:
    """Explains why a copy to ``host`` has ended early. ``code``, ``said``: exit code and errors of ssh."""
    last = (said.strip().splitlines() or [f"exit code {code}"])[-1].strip()
    if code == FAILED:
        return refusal(host, said)
    if code in _NOT_FOUND:
        fix = f"on {host.rpartition('@')[2]}: sudo apt install python3"
        return ConfigError(f"{host} has no Python 3, which receives the files", why=last, fix=fix)
    return HostError(f"{host} did not receive all files", why=last, fix="run the command again: it continues the copy")


def first_words(directory: str) -> str:
    """Returns the prefix of a remote shell command that runs the rest of the command in ``directory``."""
    return f"cd {in_any_shell(directory)} && exec"
