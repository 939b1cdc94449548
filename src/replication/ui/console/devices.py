"""Sign-in to a console that several approvers share. Each signs votes with a key that cannot leave their browser.

A browser with such a key is a *device*. The console itself has no key that can vote. However, it serves the script that
uses the approvers' keys, so every user must trust its host. For that reason it is not part of a voter's node, and it
shows only proposals on which f + 1 voters agree (see `cache`).
"""

from __future__ import annotations

import hmac
import re
import secrets
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, Final, TypeVar

from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from replication._util.codec import CanonicalStruct, decode, encode, signing_input
from replication._util.errors import MalformedError
from replication._util.files import read_file, write_file
from replication._util.paths import make_directory, remove_file
from replication._util.text import trim
from replication._util.times import host_time_ms
from replication.api.messages.voting import StatementInfo, SubmitStatementRequest
from replication.errors import OperatorError
from replication.protocol.crypto.keys import verify
from replication.protocol.schema.approvers import (
    DEVICE_REQUEST_TTL_MS,
    AddDevice,
    Approval,
    Device,
    DeviceSigned,
    DeviceStatement,
    RemoveDevice,
    RequestGrant,
)
from replication.protocol.schema.fields import PublicKey, Signature
from replication.protocol.schema.free_text import mask_reason
from replication.ui.console.context import Console, ConsoleUser, parse_form
from replication.ui.console.links import USED_LINK
from replication.ui.console.sessions import SessionStore, csrf_token
from replication.ui.text.describe import fingerprint
from replication.ui.text.status import find_device_owner, find_vote

T = TypeVar("T")

CHALLENGE_SECONDS: Final = 300
"""The interval at which the sign-in challenge changes. The previous challenge is still accepted."""

_OWN_PAGE: Final = re.compile(r"(/|(/[a-z0-9-]+)+)(\?[!-~]*)?")
"""A path with its query that cannot lead to another site."""


class ConsoleDirectory:
    """The on-disk state of a console for approvers.

    It contains the console's origin, invitations by approver, sessions by device key, and each approver's latest device
    request.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.invitations = SessionStore(path / "invitations")
        self.sessions = SessionStore(path / "sessions")

    @property
    def origin(self) -> str:
        """The origin URL of the console, or an empty string before the console's first start."""
        return read_file(self.path / "origin", 256).decode() if (self.path / "origin").exists() else ""

    def pin_origin(self, origin: str) -> None:
        """Save the console's origin, or raise `OperatorError` if a different origin is already saved.

        Browsers store keys per origin, so changing the origin would make every enrolled device unusable.
        """
        if self.origin not in ("", origin):
            raise OperatorError(
                f"This console was set up at {self.origin}, and enrolled devices work only at that URL. To "
                f"move it to {origin}, delete {self.path} and enroll all devices again."
            )
        make_directory(self.path, 0o700)
        write_file(self.path / "origin", origin.encode())

    def device_request_file(self, approver: str) -> Path:
        return self.path / f"{approver}.device.json"

    def device_request(self, approver: str) -> DeviceSigned[Device] | None:
        """Return the enrollment request that an invited approver's device submitted, or None if there is none."""
        with suppress(OperatorError, MalformedError):
            return decode(trim(read_file(self.device_request_file(approver), 4096)), DeviceSigned[Device])
        return None


class _SignedChallenge(CanonicalStruct, frozen=True):
    """A sign-in challenge that an approver's device has signed.

    It has the format of `DeviceSigned`, but nodes never accept its payload type.
    """

    record: dict[str, str]
    key: PublicKey
    signature: Signature
    type: str


class DeviceSignIn:
    """The sign-in of approvers with device keys, and of viewers through a proxy.

    `proxy_header` is the header in which a reverse proxy passes the name of a read-only user. Set it only if no client
    except that proxy can connect.
    """

    def __init__(self, console: Console, directory: ConsoleDirectory, proxy_header: str = "") -> None:
        self._console = console
        self._cache = console.cache
        self._directory = directory
        self._url = console.base_url
        self._proxy_header = proxy_header
        self._secret = secrets.token_bytes(32)
        console.templates.globals.update(challenge=self._challenge, fingerprint=fingerprint, uses_devices=True)

    def routes(self) -> list[Route]:
        return [
            Route("/enter", self.invitation),
            Route("/enter", self.device_request, methods=["POST"]),
            Route("/sign-in", self.sign_in, methods=["POST"]),
            Route("/sign-out", partial(self._console.sign_out, self._directory.sessions), methods=["POST"]),
            Route("/reasons", self.masked_reason, methods=["POST"]),
            Route("/statements", self.submit, methods=["POST"]),
            Route("/grant-requests", self.request_grant, methods=["POST"]),
            Route("/devices", self.devices),
        ]

    def user(self, request: Request) -> ConsoleUser | None:
        # The device is looked up on every request, so that a removed device also loses read access.
        session = self._console.session_of(request)
        key = bytes.fromhex(self._directory.sessions.session_holder(session) or "")
        if approver := find_device_owner(self._cache.approvers, key):
            return ConsoleUser(approver.name, csrf_token(session), approver=approver, key=key)
        names = request.headers.getlist(self._proxy_header) if self._proxy_header else []
        if len(names) != 1 or not names[0]:
            return None
        return ConsoleUser(names[0], csrf_token(f"{self._secret.hex()} {names[0]}"))

    async def invitation(self, request: Request) -> Response:
        """Serve the page that generates a device key. Opening the page does not consume the invitation link."""
        secret = request.query_params.get("link", "")
        record = Device(self._cache.cluster, self._invited_approver(secret), "phone", self._url)
        return self._console.render(request, "invitation.html", secret=secret, record=record, key=b"", user=None)

    async def device_request(self, request: Request) -> Response:
        """Store the enrollment request that a new device submits.

        The device has no access until it is enrolled.
        """
        form = await parse_form(request)
        approver = self._invited_approver(form.get("link", ""))
        device_request = decode_signed(form, DeviceSigned[Device])
        # If a device could choose its origin, its key could pose as part of a trust domain that this host does not
        # control.
        if (
            device_request.record != Device(self._cache.cluster, approver, device_request.record.label, self._url)
            or not device_request.verifies()
        ):
            raise HTTPException(400, "The device request is invalid or does not match this invitation.")
        write_file(self._directory.device_request_file(approver), encode(device_request) + b"\n")
        self._directory.invitations.revoke(approver)
        return self._console.render(
            request, "invitation.html", record=device_request.record, key=device_request.key, user=None
        )

    async def sign_in(self, request: Request) -> Response:
        """Start a session for an enrolled device that signed a challenge, and redirect to the requested page."""
        form = await parse_form(request)
        proof = decode_signed(form, _SignedChallenge)
        inputs = (signing_input("signin", self._challenge(age)) for age in (0, 1))
        if not any(verify(proof.key, proof.signature, message) for message in inputs):
            raise HTTPException(403, "The sign-in page has expired. Go to the Inbox, and sign in again.")
        self._require_enrolled(proof.key)
        next_path = form.get("next", "")
        path = next_path if _OWN_PAGE.fullmatch(next_path) else "/"
        return self._console.start_session(self._directory.sessions.open(proof.key.hex()), path)

    async def masked_reason(self, request: Request) -> Response:
        """Return a reason with its credentials masked, because nobody can change it once a device has signed it."""
        self._console.require_user(request)
        reason = mask_reason((await parse_form(request)).get("reason", ""))
        return Response(encode(reason), media_type="application/json")

    async def submit(self, request: Request) -> Response:
        """Forward a vote, a revocation or a device change to the cluster."""
        form = await parse_form(request)
        proposal_id = (await self._forward(request, decode_signed(form, DeviceStatement))).proposal_id
        return self._console.after_vote(form, proposal_id) if proposal_id else self._console.redirect("/devices")

    async def request_grant(self, request: Request) -> Response:
        """Have a grant proposed. Return the approval that the device must then sign, or null if none is needed."""
        statement = decode_signed(await parse_form(request), DeviceSigned[RequestGrant])
        approver = statement.record.approver
        result = await self._forward(request, statement)
        proposal = await self._console.find_grant(result.proposal_id, statement.record.grant, [f"@{approver}"])
        is_needed = not proposal.decided and find_vote(proposal, f"@{approver}") is None
        approval = Approval(self._cache.cluster, approver, proposal.digest, "approve", "", 0) if is_needed else None
        return Response(encode(approval), media_type="application/json")

    async def _forward(self, request: Request, statement: DeviceSigned[Any]) -> StatementInfo:
        self._require_enrolled(statement.key)
        return await forward_statement(self._console, self.user(request), statement)

    async def devices(self, request: Request) -> Response:
        """Serve the page on which an approver removes enrolled devices or adds a pending device."""
        self._console.require_user(request)
        await self._cache.read_approvers()  # A device change must include the latest sequence number.
        user = self._console.require_user(request)
        if (approver := user.approver) is None:
            raise HTTPException(403, "Sign in with an enrolled device to view this page.")
        common_fields = (
            self._cache.cluster,
            approver.name,
            approver.sequence,
            host_time_ms() + DEVICE_REQUEST_TTL_MS,
        )
        device_request = self._directory.device_request(approver.name)
        # Delete the request of an enrolled device, which would otherwise be offered again after its removal.
        if device_request and find_device_owner(self._cache.approvers, device_request.key):
            remove_file(self._directory.device_request_file(approver.name))
            device_request = None
        owned = [(device, RemoveDevice(*common_fields, device.key)) for device in approver.devices]
        new = device_request and AddDevice(*common_fields, device_request)
        return self._console.render(request, "devices.html", owned=owned, new=new)

    def _challenge(self, age: int = 0) -> dict[str, str]:
        """Return the current sign-in challenge, or an earlier one if `age` is positive.

        The challenge changes every `CHALLENGE_SECONDS`, and `age` is the number of such periods to go back.

        Challenges are derived from the time, so there is no table of challenges that anonymous clients could fill.
        """
        period = str(int(time.time()) // CHALLENGE_SECONDS - age).encode()
        return {"challenge": hmac.digest(self._secret, period, "sha256").hex(), "type": "signin"}

    def _invited_approver(self, secret: str) -> str:
        if approver := self._directory.invitations.link_holder(secret):
            return approver
        raise HTTPException(403, f"{USED_LINK} Ask an operator to create a new link with acp admin approvers invite.")

    def _require_enrolled(self, key: bytes) -> None:
        if find_device_owner(self._cache.approvers, key) is None:
            if self._cache.read_error or not self._cache.is_verified(time.monotonic()):
                raise HTTPException(
                    503, "The cluster is unreachable, so this device cannot be verified. Try again later."
                )
            raise HTTPException(403, f"This device (key {fingerprint(key)}) is not enrolled yet, or was removed.")


async def forward_statement(console: Console, user: ConsoleUser | None, statement: DeviceSigned[Any]) -> StatementInfo:
    """Send a statement that an approver's device has signed to the cluster.

    The request must come from that device's own session. Signed approvals are public in decision certificates, so
    anyone could otherwise replay them to exhaust this console's request quota at the nodes.
    """
    if user is None or user.key != statement.key:
        raise HTTPException(
            403, "This device is not signed in, so nothing was submitted. Go to the Inbox, and sign in again."
        )
    if not statement.verifies():
        raise HTTPException(403, "The signature does not match this device's key.")
    info: StatementInfo = await console.client.call_confirmed(SubmitStatementRequest(encode(statement)))
    return info


def decode_signed(form: Mapping[str, str], kind: type[T]) -> T:
    """Return the statement in the field `signed` of a form, or raise an HTTP 400 error."""
    try:
        return decode(form.get("signed", "").encode(), kind)
    except MalformedError:
        raise HTTPException(
            400, "The form was not signed. This page requires JavaScript and an enrolled device key."
        ) from None
