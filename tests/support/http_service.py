"""HTTP services on this machine that answer as a test says."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

Answer = Callable[[str, str, bytes, Mapping[str, str]], tuple[int, bytes]]
"""Status and body for a method, path, body and headers."""


@contextmanager
def http_service(answer: Answer, host: str = "127.0.0.1", content_type: str = "") -> Iterator[int]:
    """Serve until the end of the block; the port."""

    class Handler(BaseHTTPRequestHandler):
        def respond(self) -> None:
            given = self.rfile.read(int(self.headers["Content-Length"] or 0))
            status, said = answer(self.command, self.path, given, dict(self.headers))
            self.send_response(status)
            if content_type:
                self.send_header("Content-Type", content_type)
            self.end_headers()
            self.wfile.write(said)

        do_GET = do_POST = do_PUT = do_PATCH = do_DELETE = respond  # noqa: N815  # the names are http.server's

        def log_message(self, *_arguments: object) -> None:
            """Nothing of it on the terminal."""

    with ThreadingHTTPServer((host, 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield server.server_port
        finally:
            server.shutdown()
            thread.join()
