"""The console of approvers: one site for all, in which each signs with a key that their browser cannot export.

This process holds no key that decides. It serves the script that uses those keys, though, so its host is trusted by
everybody who opens it. That is why no voter serves it, and why it shows only what f + 1 voters agree on (`board`).
"""

from __future__ import annotations

import hmac
import re
import secrets
import time
from contextlib import suppress
from pathlib import Path
from typing import Final, TypeVar

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import HTMLResponse, RedirectResponse, Response
from starlette.routing import Route

from replication._util.codec import MalformedError, Part, as_written, decode, encode, signing_input
from replication._util.files import read_file, write_file
from replication.api.messages import ApproverInfo, SubmitStatementRequest
from replication.crypto.keys import verify
from replication.errors import OperatorError
from replication.schema.records import (
    DEVICE_REQUEST_LIFE_MS,
    AddDevice,
    Device,
    DeviceSigned,
    PublicKey,
    RemoveDevice,
    Signature,
    Statement,
)
from replication.ui.console.app import USED_LINK, Reader, Site, fields_of
from replication.ui.console.cache import ConsoleCache
from replication.ui.console.sessions import SessionStore
from replication.ui.text.describe import fingerprint

T = TypeVar("T")

CHALLENGE_SECONDS: Final = 300
"""A challenge is new every so often, and the one before it is still taken."""


class ConsoleDirectory:
    """What the console of approvers keeps on disk: its address, invitations by approver, sessions by key, and the request of
    each approver's newest device.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.invitations = SessionStore(path / "invitations")
        self.sessions = SessionStore(path / "sessions")

    @property
    def origin(self) -> str:
        """The console's address; empty before its first start."""
        return read_file(self.path / "origin", 256).decode() if (self.path / "origin").exists() else ""

    def settle(self, origin: str) -> None:
        """Record the address. Raises OperatorError if it was another: browsers keep their keys by origin."""
        if self.origin not in ("", origin):
            raise OperatorError(
                f"This console is at {self.origin}, and the keys of its devices work only there. To enroll them all "
                f"again at {origin}, delete {self.path}."
            )
        self.path.mkdir(mode=0o700, exist_ok=True)
        write_file(self.path / "origin", origin.encode())

    def claim_file(self, approver: str) -> Path:
        return self.path / f"{approver}.device.json"

    def claim(self, approver: str) -> DeviceSigned[Device] | None:
        """The request of a device that has taken this approver's invitation, if any."""
        with suppress(OperatorError, MalformedError):
            return decode(as_written(read_file(self.claim_file(approver), 4096)), DeviceSigned[Device])
        return None


class _SignIn(Part, frozen=True):
    """A challenge in the envelope of a `DeviceSigned`. It has a payload type of its own, which no node takes."""

    record: dict[str, str]
    key: PublicKey
    signature: Signature
    type: str


class ApproverSite(Site):
    """`proxy_header` names whom a proxy has signed in. Set it only where nobody but that proxy can connect."""

    def __init__(self, board: ConsoleCache, directory: ConsoleDirectory, url: str, proxy_header: str = "") -> None:
        super().__init__(board, url)
        self._directory = directory
        self._url = url
        self._proxy_header = proxy_header
        self._secret = secrets.token_bytes(32)
        self._pages.globals.update(challenge=self._challenge, fingerprint=fingerprint)

    def routes(self) -> list[Route]:
        return [
            Route("/enter", self.invitation),
            Route("/enter", self.claim, methods=["POST"]),
            Route("/sign-in", self.sign_in, methods=["POST"]),
            Route("/statements", self.submit, methods=["POST"]),
            Route("/devices", self.devices),
        ]

    def reader(self, request: Request) -> Reader | None:
        # Looked up each time, so that a device that is taken off the list stops reading too.
        key = bytes.fromhex(self._directory.sessions.who(request.cookies.get(self._cookie, "")) or "")
        if approver := self._owner(key):
            return Reader(approver.name, f"@{approver.name}", approver=approver, key=key)
        names = request.headers.getlist(self._proxy_header) if self._proxy_header else []
        return Reader(names[0]) if len(names) == 1 and names[0] else None

    async def invitation(self, request: Request) -> Response:
        """The page that makes a key. Opening it does not use the link up."""
        secret = request.query_params.get("link", "")
        record = Device(self._board.cluster, self._invited(secret), "phone", self._url)
        return HTMLResponse(self._render("invitation.html", secret=secret, record=record, key=b""))

    async def claim(self, request: Request) -> Response:
        """Keep a new device's request, which gives it no access until it is enrolled."""
        form = await fields_of(request)
        approver = self._invited(form.get("link", ""))
        claim = _signed(form, DeviceSigned[Device])
        # With a place of its own choosing, a key would pass for one that this host cannot use.
        if claim.record != Device(self._board.cluster, approver, claim.record.label, self._url) or not claim.verifies():
            raise HTTPException(400, "That is not the request of a device with this invitation.")
        write_file(self._directory.claim_file(approver), encode(claim) + b"\n")
        self._directory.invitations.revoke(approver)
        return HTMLResponse(self._render("invitation.html", record=claim.record, key=claim.key))

    async def sign_in(self, request: Request) -> Response:
        """Open a session for an enrolled device that has signed a challenge, and lead on to the page that it wanted."""
        form = await fields_of(request)
        proof = _signed(form, _SignIn)
        inputs = (signing_input("signin", self._challenge(age)) for age in (0, 1))
        if not any(verify(proof.key, proof.signature, message) for message in inputs):
            raise HTTPException(403, "This page was too old to sign in with. Open your link again.")
        self._require_enrolled(proof.key)
        wanted = form.get("next", "")
        path = wanted if re.fullmatch(r"(/[a-z0-9-]+)+", wanted) else "/"  # never another site
        return self._signed_in(self._directory.sessions.open(proof.key.hex()), path)

    async def submit(self, request: Request) -> Response:
        """Hand what a device has signed to all voters.

        Only in its own session: certificates show signed approvals to anybody, who could use up this console's share
        of the nodes by sending them again.
        """
        statement = _signed(await fields_of(request), Statement)
        reader = self.reader(request)
        self._require_enrolled(statement.key)
        if reader is None or reader.key != statement.key:
            raise HTTPException(403, "This device is not signed in, so nothing was sent. Open the page again.")
        if not statement.verifies():
            raise HTTPException(403, "The signature is not that of this device.")
        done = await self._board.ask(SubmitStatementRequest(encode(statement)))
        return RedirectResponse(f"/proposals/{done.proposal_id}" if done.proposal_id else "/devices", 303)

    async def devices(self, request: Request) -> Response:
        """An approver's devices, each with the statement that would remove it, and a new one that waits to be added."""
        self._admitted(request)
        await self._board.read_approvers()  # a change has to name the newest sequence
        reader = self._admitted(request)
        if (approver := reader.approver) is None:
            raise HTTPException(403, "Only an enrolled device can see this.")
        about = self._board.cluster, approver.name, approver.sequence, int(time.time() * 1000) + DEVICE_REQUEST_LIFE_MS
        claim = self._directory.claim(approver.name)
        if claim and self._owner(claim.key):  # else it would be offered again once it is removed
            self._directory.claim_file(approver.name).unlink(missing_ok=True)
            claim = None
        owned = [(device, RemoveDevice(*about, device.key)) for device in approver.devices]
        return HTMLResponse(self._render("devices.html", reader, owned=owned, new=claim and AddDevice(*about, claim)))

    def _challenge(self, age: int = 0) -> dict[str, str]:
        """Derived from the time, so that strangers cannot fill a table of challenges."""
        period = str(int(time.time()) // CHALLENGE_SECONDS - age).encode()
        return {"challenge": hmac.digest(self._secret, period, "sha256").hex(), "type": "signin"}

    def _invited(self, secret: str) -> str:
        if approver := self._directory.invitations.invited(secret):
            return approver
        raise HTTPException(403, f"{USED_LINK} Ask for a new one: acp approvers invite.")

    def _owner(self, key: bytes) -> ApproverInfo | None:
        return next((one for one in self._board.approvers if any(own.key == key for own in one.devices)), None)

    def _require_enrolled(self, key: bytes) -> None:
        if self._owner(key) is None:
            if self._board.trouble:
                raise HTTPException(503, "The cluster does not answer, so this device cannot be looked up. Try again.")
            raise HTTPException(403, f"This device (key {fingerprint(key)}) is not enrolled yet, or was taken off.")


def _signed(form: dict[str, str], kind: type[T]) -> T:
    try:
        return decode(form.get("signed", "").encode(), kind)
    except MalformedError:
        raise HTTPException(400, "Nothing was signed. This page needs JavaScript, and the device's key.") from None
