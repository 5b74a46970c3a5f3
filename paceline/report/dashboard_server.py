"""Serves the dashboard over HTTP on the loopback interface. Requests are read-only and cannot choose a file.

Other users of the machine can reach that interface too, so each request needs the random token of the printed address.
"""

from __future__ import annotations

import re
import secrets
import threading
from contextlib import suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer
from urllib.parse import parse_qs

from paceline.report.dashboard_page import DashboardPage

# Other host names are refused: a website could point its own name at 127.0.0.1, and read the page (DNS rebinding). Any
# port is accepted, since `ssh -L` may forward another one.
_LOOPBACK_HOST = re.compile(r"(localhost|127\.0\.0\.1|\[::1\])(:\d+)?", re.IGNORECASE)


class DashboardServer(ThreadingTCPServer):
    """Listens on 127.0.0.1; port 0 picks a free one. Raises OSError. Reads the runs only when a browser asks."""

    allow_reuse_address = True
    daemon_threads = True

    def __init__(self, page: DashboardPage, port: int) -> None:
        super().__init__(("127.0.0.1", port), _DashboardRequestHandler)
        self.page = page
        self.page_lock = threading.Lock()
        self.token = secrets.token_hex(16)
        self.url = f"http://127.0.0.1:{self.server_address[1]}/?token={self.token}"


class _DashboardRequestHandler(BaseHTTPRequestHandler):
    server: DashboardServer

    def handle(self) -> None:
        with suppress(ConnectionError):  # the browser has closed the page
            super().handle()

    def do_GET(self) -> None:
        path, _, query = self.path.partition("?")
        token = parse_qs(query).get("token", [""])[0]
        if not _LOOPBACK_HOST.fullmatch(self.headers.get("Host", "")):
            self.send_error(HTTPStatus.FORBIDDEN, explain="The dashboard answers only to localhost and 127.0.0.1")
            return
        if not secrets.compare_digest(token.encode(), self.server.token.encode()):
            self.send_error(HTTPStatus.FORBIDDEN, explain="Open the whole address that paceline dashboard has printed")
            return
        if path not in ("/", "/runs.json"):
            self.send_error(HTTPStatus.NOT_FOUND)
            return
        with self.server.page_lock:
            body = self.server.page.render_html(is_live=True) if path == "/" else self.server.page.render_json()
        self.send_response(HTTPStatus.OK)
        self.send_header("Content-Type", "text/html; charset=utf-8" if path == "/" else "application/json")
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Cache-Control", "no-store")
        self.send_header("X-Content-Type-Options", "nosniff")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        """Prints nothing: an open page sends a request every two seconds."""
