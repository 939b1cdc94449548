"""The connection of a `tests.support.ui.phone.Phone` to a console in the lab."""

from __future__ import annotations

import shlex
from collections.abc import Mapping
from urllib.parse import urlencode

from tests.engines.lab.hosts import Host
from tests.support.ui.served_console import WAIT_SECONDS, Response, Visitor


class HostBrowser(Visitor):
    """A visitor whose requests come from a host. `options` are for curl, such as `--cacert FILE`."""

    def __init__(self, host: Host, url: str, options: str) -> None:
        super().__init__(url)
        self._host = host
        self._options = options

    def request(self, path: str, form: Mapping[str, str] | None = None, **headers: str) -> Response:
        words = [self.url + path, *(() if form is None else ("--data-raw", urlencode(form)))]
        for name, value in {"Cookie": self.cookie, "Origin": self.url, **headers}.items():
            words += ["--header", f"{name}:{value}"]
        output = self._host.run(f"curl -sS --include --max-time {WAIT_SECONDS} {self._options} {shlex.join(words)}")
        head, _, text = output.stdout.replace("\r\n", "\n").partition("\n\n")
        status, *lines = head.split("\n")
        fields = (line.partition(": ") for line in lines)
        return Response(int(status.split()[1]), {name.lower(): value for name, _, value in fields}, text)
