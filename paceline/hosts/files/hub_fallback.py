"""Makes Hugging Face's libraries use the first machine's cache for a repository that this machine cannot download.

If a request for such a repository fails or is denied, that repository is treated as in offline mode. The libraries then
retry nothing, and look into the cache, which ``path_resolver.py`` fills. Follows huggingface_hub 2.9, whose requests
all go through the ``send`` of the client that ``get_session`` returns.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial
from pkgutil import resolve_name
from typing import Any
from urllib.parse import urlsplit

from paceline.core.patches import patch_list
from paceline.core.patches.after_import import call_after_import
from paceline.hosts.files.worker_files import WorkerFiles

_DENIED_CODES = (401, 403, 407)


class HubFallback:
    def __init__(self, files: WorkerFiles) -> None:
        self._files = files
        self._unavailable_repositories = set[str]()

    def install(self) -> None:
        def patch_module(module: Any) -> None:
            if hasattr(module, "get_session"):
                patch_list.HUB_FALLBACK.wrap("get_session", self._get_session)

        call_after_import({"huggingface_hub.utils._http": patch_module})

    def _get_session(self, original: Callable[[], Any]) -> Any:
        session = original()
        if "send" not in vars(session):
            session.send = partial(self._send, session.send)
        return session

    def _send(self, original: Callable[..., Any], request: Any, **options: Any) -> Any:
        repository = self._find_cached_repository(str(request.url)) if request.method in ("GET", "HEAD") else None
        if repository is None:
            return original(request, **options)
        cause = None
        if repository not in self._unavailable_repositories:
            try:
                response = original(request, **options)
            except Exception as error:  # httpx and requests have no common class
                if self._files.resolver.is_hub_reachable:
                    raise  # a short outage, after which the library tries again
                cause = error
            else:
                if response.status_code not in _DENIED_CODES and response.headers.get("X-Error-Code") != "RepoNotFound":
                    self._files.resolver.is_hub_reachable = not self._unavailable_repositories
                    return response
                response.close()
        self._unavailable_repositories.add(repository)
        self._files.resolver.is_hub_reachable = False
        text = f"{self._files.host_name} cannot download {repository}, so it uses the first machine's cache"
        raise resolve_name("huggingface_hub.utils._http:OfflineModeIsEnabled")(text) from cause

    def _find_cached_repository(self, url: str) -> str | None:
        directories: list[str] = self._files.call_locked(self._files.resolver.list_cached_repositories, [])
        names = (re.sub("--|___", "/", directory.split("--", 1)[-1]) for directory in directories)
        return next((name for name in names if f"/{name}/" in f"{urlsplit(url).path}/"), None)
