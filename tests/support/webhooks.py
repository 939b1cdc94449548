"""A service that takes messages on this machine, as apprise's ``json://`` posts them."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from tests.support.http_service import http_service


class Webhook:
    """What was posted, oldest first. While `status` is not 200, nothing is taken."""

    def __init__(self) -> None:
        self.url = ""
        self.status = 200
        self.refused = 0
        self.taken: list[dict[str, str]] = []

    @property
    def titles(self) -> list[str]:
        """Of the messages that were taken, without their deadlines."""
        return [re.sub(r" by ..:.. UTC( on \d+ \w+)?", "", message["title"]) for message in self.taken]

    def take(self, _method: str, _path: str, body: bytes, _headers: Mapping[str, str]) -> tuple[int, bytes]:
        if self.status == 200:
            self.taken.append(json.loads(body))
        else:
            self.refused += 1
        return self.status, b""


@contextmanager
def webhook() -> Iterator[Webhook]:
    """Serve until the end of the block."""
    found = Webhook()
    with http_service(found.take) as port:
        found.url = f"json://127.0.0.1:{port}/secret-path"
        yield found
