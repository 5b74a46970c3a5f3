"""An S3 store in memory, on loopback, that can lack features and refuse keys, which SeaweedFS cannot be made to do."""

from __future__ import annotations

import re
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit

import pytest

from tests.support.s3_server import BUCKET, client_variables

Response = tuple[int, bytes]


@dataclass
class LimitedS3:
    """``conditions``: what it does with If-None-Match: "obeyed", "refused" or "ignored". ``is_denied`` gets the method
    and the key of each request."""

    credentials_file: Path
    access_key: str = ""
    conditions: str = "obeyed"
    is_denied: Callable[[str, str], object] = lambda method, key: False
    objects: dict[str, bytes] = field(default_factory=dict)

    def renew_key(self, access_key: str) -> None:
        """Lets the former key expire, and writes the new one as a login tool does."""
        self.access_key = access_key
        self.credentials_file.write_text(f"[default]\naws_access_key_id={access_key}\naws_secret_access_key=dummy\n")

    def respond(self, request: BaseHTTPRequestHandler, body: bytes) -> Response:
        url = urlsplit(request.path)
        key = unquote(url.path).removeprefix(f"/{BUCKET}").removeprefix("/")
        if f"Credential={self.access_key}/" not in request.headers["Authorization"]:
            return _error(400, "ExpiredToken")
        if self.is_denied(request.command, key):
            return _error(403, "AccessDenied")
        if "If-None-Match" in request.headers:
            if self.conditions == "refused":
                return _error(501, "NotImplemented")
            if self.conditions == "obeyed" and key in self.objects:
                return _error(412, "PreconditionFailed")
        if request.command == "PUT":
            self.objects[key] = body
            return 200, b""
        if request.command == "DELETE":
            self.objects.pop(key, None)
            return 204, b""
        if not key:
            return 200, self._list(parse_qs(url.query)["prefix"][0])
        return (200, self.objects[key]) if key in self.objects else _error(404, "NoSuchKey")

    def _list(self, prefix: str) -> bytes:
        entries = {
            f"<CommonPrefixes><Prefix>{found[1]}</Prefix></CommonPrefixes>"
            if found[2]
            else f"<Contents><Key>{key}</Key><Size>{len(data)}</Size></Contents>"
            for key, data in [*self.objects.items()]
            if (found := re.match(f"({re.escape(prefix)}[^/]*(/?))", key))
        }
        return f"<ListBucketResult>{''.join(sorted(entries))}</ListBucketResult>".encode()


@contextmanager
def start_limited_s3(directory: Path) -> Iterator[LimitedS3]:
    s3fs = pytest.importorskip("s3fs", reason="s3fs is not installed (make ci installs it)")
    store = LimitedS3(directory / "credentials")
    store.renew_key("first")

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True

        def respond(self) -> None:
            status, data = store.respond(self, self.rfile.read(int(self.headers.get("Content-Length", 0))))
            self.send_response(status)
            self.send_header("Content-Length", str(len(data)))
            self.end_headers()
            self.wfile.write(b"" if self.command == "HEAD" else data)

        do_GET = do_HEAD = do_PUT = do_DELETE = respond

        def log_message(self, *args: Any) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server, pytest.MonkeyPatch.context() as patch:
        for name, value in client_variables(server.server_port).items():
            patch.setenv(name, value)
        patch.delenv("AWS_ACCESS_KEY_ID")
        patch.delenv("AWS_SECRET_ACCESS_KEY")
        patch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(store.credentials_file))
        s3fs.S3FileSystem.clear_instance_cache()  # a cached one has the address of another test's store
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield store
        finally:
            s3fs.S3FileSystem.clear_instance_cache()
            server.shutdown()


def _error(status: int, code: str) -> Response:
    return status, f"<Error><Code>{code}</Code><Message>{code}</Message></Error>".encode()
