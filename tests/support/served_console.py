"""The console, served as `acp console` does it, and a client that can be as rude as it likes."""

from __future__ import annotations

import asyncio
import re
import ssl
import tempfile
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection, HTTPSConnection
from itertools import count
from pathlib import Path
from urllib.parse import urlencode, urlsplit

from replication.client import ClientConfig
from replication.ui.console.approver_app import ConsoleDirectory
from replication.ui.console.server import Address, address_of_its_own, serve
from replication.ui.console.sessions import SessionStore

WAIT_SECONDS = 30.0
_numbers = count()


@dataclass(frozen=True)
class Answer:
    """What a request came to."""

    status: int
    headers: Mapping[str, str]
    text: str


@dataclass
class Visitor:
    """A client that keeps cookies and does nothing else that browsers do. Paths are below `url`."""

    url: str
    cookie: str = ""

    def ask(self, path: str, form: Mapping[str, str] | None = None, **headers: str) -> Answer:
        """GET, or POST for a form. Headers of one's own win; `""` leaves one out."""
        parts = urlsplit(self.url)
        given = {"Cookie": self.cookie, "Origin": f"{parts.scheme}://{parts.netloc}" if form is not None else ""}
        given |= {"Content-Type": "application/x-www-form-urlencoded"} if form is not None else {}
        given |= {name.capitalize(): value for name, value in headers.items()}
        connection = HTTPConnection(parts.netloc, timeout=WAIT_SECONDS)
        if parts.scheme == "https":
            connection = HTTPSConnection(parts.netloc, timeout=WAIT_SECONDS, context=ssl._create_unverified_context())
        body = None if form is None else urlencode(form)
        connection.request(
            "GET" if form is None else "POST", parts.path + path, body, {k: v for k, v in given.items() if v}
        )
        with connection.getresponse() as response:
            answer = Answer(response.status, dict(response.getheaders()), response.read().decode())
        connection.close()
        return answer

    def sign_in(self, secret: str) -> Answer:
        """Use a link."""
        answer = self.ask("/enter", {"link": secret})
        self.cookie = answer.headers.get("set-cookie", "").partition(";")[0] or self.cookie
        return answer

    def key(self, path: str) -> str:
        """What the form of a page has to bring along."""
        found = re.search(r'name="key" value="([0-9a-f]+)"', self.ask(path).text)
        assert found is not None
        return found[1]


@dataclass
class Served:
    """A running console."""

    entrance: SessionStore
    url: str

    @property
    def secret(self) -> str:
        """That of a new link, for somebody who was not here before."""
        return self.entrance.invite(f"visitor-{next(_numbers)}")

    @property
    def link(self) -> str:
        """A new link that signs in."""
        return f"{self.url}/enter?link={self.secret}"

    def visitor(self) -> Visitor:
        """Somebody who is signed in."""
        visitor = Visitor(self.url)
        assert visitor.sign_in(self.secret).status == 303
        return visitor


@contextmanager
def served_console(handle: ClientConfig) -> Iterator[Served]:
    """A voter's console."""
    address = address_of_its_own()
    with (
        tempfile.TemporaryDirectory() as directory,
        serving(handle, entrance := SessionStore(Path(directory)), address),
    ):
        yield Served(entrance, address.url)


@contextmanager
def serving(handle: ClientConfig, access: SessionStore | ConsoleDirectory, address: Address) -> Iterator[None]:
    """Serve until the end of the block, in a thread of its own."""
    loop = asyncio.new_event_loop()
    ready = threading.Event()
    task = loop.create_task(serve(handle, access, address, ready.set))
    task.add_done_callback(lambda _: loop.stop())
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    try:
        assert ready.wait(WAIT_SECONDS)
        yield
    finally:
        loop.call_soon_threadsafe(task.cancel)
        thread.join(WAIT_SECONDS)
        loop.close()
