"""Runs the web console as `acp console` does, and provides an HTTP client that can send arbitrary requests to it."""

from __future__ import annotations

import asyncio
import queue
import re
import ssl
import tempfile
import threading
from collections.abc import Callable, Coroutine, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from http.client import HTTPConnection, HTTPSConnection
from itertools import count
from pathlib import Path
from typing import Any
from urllib.parse import urlencode, urlsplit

from replication.api.client import ClientConfig
from replication.ui.console.devices import ConsoleDirectory
from replication.ui.console.server import ConsoleAddress, serve_local, serve_shared
from replication.ui.console.sessions import SessionStore

WAIT_SECONDS = 30.0
_numbers = count()


@dataclass(frozen=True)
class Response:
    """An HTTP response from the console."""

    status: int
    headers: Mapping[str, str]
    text: str


@dataclass
class Visitor:
    """An HTTP client that keeps its cookie but has no other browser behavior. Paths are relative to `url`."""

    url: str
    cookie: str = ""

    def request(self, path: str, form: Mapping[str, str] | None = None, **headers: str) -> Response:
        """Send a GET request, or a POST request if `form` is given.

        `headers` override the default headers, and an empty value omits a header.
        """
        parts = urlsplit(self.url)
        all_headers = {"Cookie": self.cookie, "Origin": f"{parts.scheme}://{parts.netloc}" if form is not None else ""}
        all_headers |= {"Content-Type": "application/x-www-form-urlencoded"} if form is not None else {}
        all_headers |= {name.capitalize(): value for name, value in headers.items()}
        connection = HTTPConnection(parts.netloc, timeout=WAIT_SECONDS)
        if parts.scheme == "https":
            connection = HTTPSConnection(parts.netloc, timeout=WAIT_SECONDS, context=ssl._create_unverified_context())
        body = None if form is None else urlencode(form)
        connection.request(
            "GET" if form is None else "POST", parts.path + path, body, {k: v for k, v in all_headers.items() if v}
        )
        with connection.getresponse() as response:
            result = Response(response.status, dict(response.getheaders()), response.read().decode())
        connection.close()
        return result

    def sign_in(self, secret: str) -> Response:
        """Sign in with the secret from a sign-in link."""
        response = self.request("/enter", {"link": secret})
        self.cookie = response.headers.get("set-cookie", "").partition(";")[0] or self.cookie
        return response

    def key(self, path: str) -> str:
        """Return the anti-forgery token from a page's form."""
        match = re.search(r'name="key" value="([0-9a-f]+)"', self.request(path).text)
        assert match is not None
        return match[1]


@dataclass
class RunningConsole:
    """A running console."""

    sessions: SessionStore
    url: str

    @property
    def secret(self) -> str:
        """The secret of a new sign-in link for a new user."""
        return self.sessions.invite(f"visitor-{next(_numbers)}")

    @property
    def link(self) -> str:
        """A new sign-in link."""
        return f"{self.url}/enter?link={self.secret}"

    def visitor(self) -> Visitor:
        """Return a client that is signed in as a new user."""
        visitor = Visitor(self.url)
        assert visitor.sign_in(self.secret).status == 303
        return visitor


@contextmanager
def served_console(config: ClientConfig, *voters: str, is_development: bool = False) -> Iterator[RunningConsole]:
    """Run a local console while the context is active. Its operator votes for `voters`."""
    with tempfile.TemporaryDirectory() as directory:
        sessions = SessionStore(Path(directory))
        server = partial(serve_local, config, voters, is_development=is_development, links=sessions)
        with _in_thread(lambda ready: server(ready=ready)) as link:
            yield RunningConsole(sessions, link.partition("/enter")[0])


@contextmanager
def serving(config: ClientConfig, directory: ConsoleDirectory, address: ConsoleAddress) -> Iterator[None]:
    """Run a shared console while the context is active."""
    with _in_thread(lambda ready: serve_shared(config, directory, address, lambda: ready(""))):
        yield


@contextmanager
def _in_thread(serve: Callable[[Callable[[str], None]], Coroutine[Any, Any, None]]) -> Iterator[str]:
    """Run a server in a separate thread, and yield the text with which it reports that it is ready."""
    loop = asyncio.new_event_loop()
    ready = queue.Queue[str]()
    task = loop.create_task(serve(ready.put))
    task.add_done_callback(lambda _: loop.stop())
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    try:
        yield ready.get(timeout=WAIT_SECONDS)
    finally:
        loop.call_soon_threadsafe(task.cancel)
        thread.join(WAIT_SECONDS)
        loop.close()
