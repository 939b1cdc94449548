"""A local webhook receiver for notifications that Apprise posts to a `json://` URL."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from tests.support.http_service import http_service


class Webhook:
    """The notifications that a webhook has received, oldest first. Requests are rejected while `status` is not 200."""

    def __init__(self) -> None:
        self.url = ""
        self.status = 200
        self.rejected = 0
        self.received: list[dict[str, str]] = []

    @property
    def titles(self) -> list[str]:
        """The titles of the received notifications, without their deadlines."""
        return [re.sub(r" by ..:.. UTC( on \d+ \w+)?", "", message["title"]) for message in self.received]

    def handle(self, _method: str, _path: str, body: bytes, _headers: Mapping[str, str]) -> tuple[int, bytes]:
        if self.status == 200:
            self.received.append(json.loads(body))
        else:
            self.rejected += 1
        return self.status, b""


@contextmanager
def webhook() -> Iterator[Webhook]:
    """Run a webhook receiver while the context is active."""
    receiver = Webhook()
    with http_service(receiver.handle) as port:
        receiver.url = f"json://127.0.0.1:{port}/secret-path"
        yield receiver
