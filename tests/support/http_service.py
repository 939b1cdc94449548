"""A local HTTP server whose responses come from a test's function."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

Responder = Callable[[str, str, bytes, Mapping[str, str]], tuple[int, bytes]]
"""A function that maps a request's method, path, body and headers to a response's status and body."""


@contextmanager
def http_service(responder: Responder, host: str = "127.0.0.1", content_type: str = "") -> Iterator[int]:
    """Run an HTTP server while the context is active, and yield its port."""

    class Handler(BaseHTTPRequestHandler):
        def handle_request(self) -> None:
            request_body = self.rfile.read(int(self.headers["Content-Length"] or 0))
            status, response_body = responder(self.command, self.path, request_body, dict(self.headers))
            self.send_response(status)
            if content_type:
                self.send_header("Content-Type", content_type)
            self.end_headers()
            self.wfile.write(response_body)

        # http.server requires these names.
        do_GET = do_POST = do_PUT = do_PATCH = do_DELETE = handle_request  # noqa: N815

        def log_message(self, *_arguments: object) -> None:
            """Suppress the request log."""

    with ThreadingHTTPServer((host, 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield server.server_port
        finally:
            server.shutdown()
            thread.join()
