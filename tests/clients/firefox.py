"""Drives a released Firefox through geckodriver, with the few commands of W3C WebDriver that the tests need.

Playwright, which drives Chromium in `tests/browser`, needs its own build of Firefox.
"""

from __future__ import annotations

import json
import subprocess
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from tests.support.enforcer.nginx import running
from tests.support.enforcer.sidecar import free_address, is_listening
from tests.support.real_cluster import WAIT_SECONDS, until

from replication.admin.enrollment.addresses import pick_free_ports

PREFERENCES = {
    # Firefox resolves only localhost and the names under it, so that none of its background services finds a server.
    "network.dns.disabled": True,
    "network.trr.mode": 5,
    "network.proxy.type": 0,
    "network.captive-portal-service.enabled": False,
    "network.connectivity-service.enabled": False,
    "dom.push.connection.enabled": False,
    "ui.prefersReducedMotion": 1,
}

NOT_READY = {"no such element", "stale element reference", "element not interactable", "element click intercepted"}
"""The errors that only mean that the page has not reached the expected state yet."""

ENTER = "\ue007"


class NotReadyError(Exception):
    """An element is missing, hidden, or ignores the pointer."""


class Firefox:
    """A window of Firefox. Each action waits until a user could perform it."""

    def __init__(self, address: str, binary: Path) -> None:
        self._address = address
        self._session = "/session"
        options = {"binary": str(binary), "args": ["-headless", "-width=1280", "-height=900"], "prefs": PREFERENCES}
        capabilities = {"acceptInsecureCerts": True, "moz:firefoxOptions": options}
        self._session += "/" + self.command("POST", "", capabilities={"alwaysMatch": capabilities})["sessionId"]

    def command(self, method: str, path: str, **body: object) -> Any:
        """Send a command of the session, and return its value."""
        with closing(HTTPConnection(self._address, timeout=WAIT_SECONDS)) as connection:
            connection.request(method, self._session + path, json.dumps(body) if method == "POST" else None)
            response = connection.getresponse()
            value = json.load(response)["value"]
        if response.status != 200 and value["error"] in NOT_READY:
            raise NotReadyError(value["message"])
        assert response.status == 200, value
        return value

    def open(self, url: str) -> None:
        self.command("POST", "/url", url=url)

    def new_tab(self, url: str) -> str:
        """Open a page in a new tab, and return the handle of the earlier tab."""
        earlier = self.command("GET", "/window")
        self.switch_to(self.command("POST", "/window/new", type="tab")["handle"])
        self.open(url)
        return earlier

    def switch_to(self, handle: str) -> None:
        self.command("POST", "/window", handle=handle)

    def click(self, label: str) -> None:
        """Click the visible button, link or summary with exactly this text."""
        xpath = f'//*[self::button or self::a or self::summary][normalize-space()="{label}"]'
        self._act("xpath", xpath, lambda element: self.command("POST", f"{element}/click") is None)

    def press(self, selector: str) -> None:
        """Click the visible element that a CSS selector matches."""
        self._act("css selector", selector, lambda element: self.command("POST", f"{element}/click") is None)

    def type(self, selector: str, text: str) -> None:
        """Type into the visible field that a CSS selector matches."""
        self._act("css selector", selector, lambda element: self.command("POST", f"{element}/value", text=text) is None)

    def shows(self, selector: str, text: str) -> None:
        """Wait until a visible element that a CSS selector matches contains a text."""
        self._act("css selector", selector, lambda element: text in self.command("GET", f"{element}/text"))

    def _act(self, using: str, value: str, act: Callable[[str], bool]) -> None:
        def attempt() -> bool:
            with suppress(NotReadyError):
                for reference in self.command("POST", "/elements", using=using, value=value):
                    element = "/element/{}".format(*reference.values())
                    if self._is_usable(reference) and act(element):
                        return True
            return False

        try:
            until(attempt, value)
        except AssertionError as error:
            error.add_note(self.command("POST", "/execute/sync", script="return document.body.innerText", args=[]))
            raise

    def _is_usable(self, reference: object) -> bool:
        """Return whether an element is visible. A button that has just appeared ignores the pointer for a moment."""
        script = 'return arguments[0].checkVisibility() && getComputedStyle(arguments[0]).pointerEvents !== "none"'
        return self.command("POST", "/execute/sync", script=script, args=[reference])


@contextmanager
def launched_firefox(geckodriver: Path, binary: Path, directory: Path) -> Iterator[Firefox]:
    """Run Firefox with a new profile. Its log is `firefox.log` in `directory`."""
    address = free_address()
    ports = (f"--port={address.rpartition(':')[2]}", f"--websocket-port={pick_free_ports(1)[0]}")
    with (
        (directory / "firefox.log").open("w") as log,
        running(subprocess.Popen([geckodriver, *ports], env={"HOME": str(directory)}, stdout=log, stderr=log)),
    ):
        until(lambda: is_listening(address), "geckodriver is listening")
        firefox = Firefox(address, binary)
        try:
            yield firefox
        finally:
            firefox.command("DELETE", "")
