"""The child process in which the console verifies the nodes' copies of the audit log.

Standard input has a `VerifierInput` as JSON. Standard output gets a `VerifierOutput` on each line, and the last one
has the result.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from contextlib import nullcontext, suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

import msgspec

from replication.api.client import Client, ClientConfig, Endpoint
from replication.errors import ReplicationError
from replication.history.copies import CopiesReport, verify_copies
from replication.protocol.schema.genesis import parse_genesis
from replication.protocol.verify.epochs import EpochChain

NICENESS = 10
"""The reduction of the process's priority, so that a node on the same host stays responsive."""

REQUEST_SECONDS: Final = 10.0
EXPORT_SECONDS: Final = 3600.0
MAX_CHARACTERS: Final = 1000


class VerifierInput(msgspec.Struct, frozen=True):
    """The console's connection settings, as in `ClientConfig`, and the epochs that it has verified."""

    endpoints: tuple[Endpoint, ...]
    credentials: tuple[bytes, bytes, bytes]
    sockets: dict[str, str]
    prefer_sockets: bool
    genesis: bytes
    epochs: bytes


class VerifierOutput(msgspec.Struct, frozen=True, omit_defaults=True):
    """The state of a verification.

    Attributes:
        step: What the verifier is doing.
        entries: The number of entries that the step has verified, of the `expected` number.
        report: The result.
        error: The reason why the verification did not finish, which proves nothing about the audit log.
    """

    step: str = "Contacting the nodes"
    entries: int = 0
    expected: int = 0
    report: CopiesReport | None = None
    error: str = ""


def main() -> None:
    """Verify the copies as `acp audit verify` does."""
    with suppress(PermissionError):  # The console's systemd unit forbids it.
        os.nice(NICENESS)
    given = msgspec.json.decode(sys.stdin.buffer.read(), type=VerifierInput)
    genesis = parse_genesis(given.genesis)
    sockets = {voter: Path(path) for voter, path in given.sockets.items()}
    try:
        config = ClientConfig(
            given.endpoints, *given.credentials, genesis, sockets=sockets, prefer_sockets=given.prefer_sockets
        )
        with Client(config, rounds=1, timeout_seconds=REQUEST_SECONDS) as client:
            client.epoch_chain().learn(EpochChain.read(given.epochs, genesis))
            report = verify_copies(client, _progress, export_seconds=EXPORT_SECONDS)
        nodes = tuple(replace(node, detail=_bounded(node.detail)) for node in report.nodes)
        _send(VerifierOutput(report=replace(report, nodes=nodes)))
    except ReplicationError as error:
        _send(VerifierOutput(error=_bounded(str(error))))


def _progress(step: str) -> nullcontext[Callable[[int, int], None]]:
    return nullcontext(lambda entries, expected: _send(VerifierOutput(step, entries, expected)))


def _bounded(text: str) -> str:
    return text[:MAX_CHARACTERS].encode(errors="replace").decode()


def _send(output: VerifierOutput) -> None:
    sys.stdout.buffer.write(msgspec.json.encode(output) + b"\n")
    sys.stdout.buffer.flush()


if __name__ == "__main__":
    main()
