"""Reports a host's versions and connectivity, before anything is copied to it.

``paceline run --hosts`` sends the text of this file to Python on each host, which may lack paceline. So the file needs
only the standard library.
"""

import getpass
import glob
import importlib
import os
import socket
import sys
from contextlib import suppress
from importlib import metadata
from importlib.util import find_spec
from typing import Any

_CONNECT_TIMEOUT_S = 10.0


def report(root: str, address: str, port: int, packages: list[str]) -> dict[str, Any]:
    """Returns the fields of ``HostReport``.

    ``root``: the directory of paceline's source, if it is not installed. ``address``, ``port``: where the asking
    machine is reached; an empty address means the source of the SSH connection. ``packages``: the script's imports.
    """
    ssh_connection = [
        field.partition("%")[0] for field in os.environ.get("SSH_CONNECTION", "127.0.0.1 0 127.0.0.1").split()
    ]
    fields: dict[str, Any] = {"launcher_address": address or ssh_connection[0], "host_address": ssh_connection[2]}
    fields["kills_at_logout"] = logind_kills_at_logout()
    with suppress(OSError):
        socket.create_connection((fields["launcher_address"], port), _CONNECT_TIMEOUT_S).close()
        fields["can_reach_launcher"] = True
    with suppress(ImportError, AttributeError):  # a missing version in the report shows which package is not installed
        fields["torch_version"] = metadata.version("torch")
        sys.path.append(root)
        fields["paceline_version"] = importlib.import_module("paceline").__version__
    fields["machine"] = os.uname().machine
    fields["missing_packages"] = [name for name in packages if find_spec(name) is None]
    return fields


def logind_kills_at_logout(root: str = "") -> bool:
    """True if logind.conf(5) is configured to kill this user's processes when their SSH session ends."""
    directories = [f"{root}{directory}/systemd" for directory in ("/usr/lib", "/usr/local/lib", "/run", "/etc")]
    main_files = [path for directory in directories for path in glob.glob(f"{directory}/logind.conf")]
    drop_in_files = {
        os.path.basename(path): path
        for directory in directories
        for path in glob.glob(f"{directory}/logind.conf.d/*.conf")
    }
    settings = {"KillUserProcesses": "no", "KillOnlyUsers": "", "KillExcludeUsers": "root"}
    for path in [*main_files[-1:], *(drop_in_files[name] for name in sorted(drop_in_files))]:
        with suppress(OSError), open(path, encoding="utf-8", errors="replace") as file:
            for line in file:
                name, _, value = map(str.strip, line.partition("="))
                is_list = name.endswith("Users") and value  # lists of users accumulate until an empty value resets them
                settings[name] = f"{settings.get(name, '')} {value}" if is_list else value
    with suppress(KeyError, OSError):  # a user without a name
        user = getpass.getuser()
        only_users = settings["KillOnlyUsers"].split()
        if user not in settings["KillExcludeUsers"].split():
            return (
                user in only_users
                if only_users
                else settings["KillUserProcesses"].lower() in ("yes", "true", "on", "1")
            )
    return False
