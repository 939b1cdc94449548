"""An approver's phone without a browser: it signs the forms of a shared console as static/device.js does."""

from __future__ import annotations

import html
import json
import re
import time
from base64 import b64encode
from typing import Any

from tests.support.ui.served_console import Response, Visitor

from replication._util.codec import encode, signing_input
from replication.protocol.crypto.keys import SigningKey
from replication.ui.text.describe import fingerprint


class Phone:
    """A device with one key, which reaches the console through `browser`."""

    def __init__(self, browser: Visitor) -> None:
        self._browser = browser
        self._key = SigningKey.generate()

    def scan(self, link: str) -> str:
        """Accept the link that `acp admin approvers invite` printed, and return the key's fingerprint."""
        secret = link.partition("link=")[2]
        [record] = _records(self._browser.request(f"/enter?link={secret}"), "device")
        response = self._submit("/enter", record, link=secret)
        assert response.status == 200, response.text
        return fingerprint(self._key.public_key)

    def open(self, path: str) -> Response:
        """Return a page, and sign in first if the console asks. The status is 403 until the phone is enrolled."""
        page = self._browser.request(path)
        if page.status != 403 or not (challenges := _records(page, "signin")):
            return page
        self._browser.cookie = self._submit("/sign-in", challenges[0]).headers.get("set-cookie", "").partition(";")[0]
        return self._browser.request(path)

    def approve(self, proposal_id: str) -> bool:
        """Approve a call or another proposal. Return False if the console does not offer that vote yet."""
        records = _records(self.open(f"/proposals/{proposal_id}"), "approval")
        if records:
            self._approve(records[0])
        return bool(records)

    def stop(self, agent: str) -> None:
        """Select the button that stops an agent."""
        self.open("/")
        key = self._browser.key(f"/agent?name={agent}")
        answer = json.loads(self._browser.request(f"/stop?name={agent}", {"key": key}).text)
        if not isinstance(answer, list):
            answer = json.loads(self._submit(f"/stop?name={agent}", answer, key=key).text)
        for record in answer:
            self._approve(record)

    def verify(self) -> None:
        """Select the button that verifies the audit log. The result appears at /audit/verification."""
        self.open("/")
        form = {"key": self._browser.key("/audit/verification")}
        response = self._browser.request("/audit/verification", form)
        assert response.status == 303, response.text

    def _approve(self, record: dict[str, Any]) -> None:
        response = self._submit("/statements", record | {"value": "approve", "signed_ms": time.time_ns() // 10**6})
        assert response.status == 303, response.text

    def _submit(self, path: str, record: dict[str, Any], **fields: str) -> Response:
        signed = {
            "key": b64encode(self._key.public_key).decode(),
            "record": record,
            "signature": b64encode(self._key.sign(signing_input(record["type"], record))).decode(),
            "type": "devicesigned",
        }
        return self._browser.request(path, {"signed": encode(signed).decode(), **fields})


def _records(page: Response, kind: str) -> list[dict[str, Any]]:
    """Return the records of one type that the forms of a page ask the device to sign."""
    records = [json.loads(html.unescape(text)) for text in re.findall(r'data-record="([^"]+)"', page.text)]
    return [record for record in records if record["type"] == kind]
