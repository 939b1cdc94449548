"""The targets: what is fed with bytes, what it may refuse with and has to hold to, and the inputs that are edited."""

from __future__ import annotations

import datetime as dt
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache
from random import Random
from typing import Any, Final

from cryptography import x509
from google.protobuf.message import DecodeError, Message

from acp_harness.faults.scenario import find_library, parse_scenario
from acp_harness.fuzzing.material import AUTHORITY, NODE, example, material
from acp_harness.fuzzing.mutation import edit_bytes, edit_json, edit_lines, edit_message, noise
from replication._util.codec import MalformedError, decode, encode
from replication._util.toml import ConfigError
from replication.api import convert, methods
from replication.crypto.pki import check_authorities, check_certificate
from replication.crypto.roles import CertificateError, identity_from_uris
from replication.errors import OperatorError
from replication.ledger.admission import check_content, read_command
from replication.node.config import NodeConfig, format_config, parse_config
from replication.ordering import messages
from replication.ordering.application import CommandError
from replication.ordering.safety_rules import SafetyState
from replication.policy.engine import PolicyError, parse_cel_policy
from replication.policy.settings import PolicySettings
from replication.schema.epochs import Approvable, ChangeError, apply_change
from replication.schema.genesis import GenesisError, build_genesis, parse_genesis
from replication.schema.records import Block, Header, QuorumCertificate, Signed
from replication.storage.database import Checkpoint
from replication.verify import CertificateReport, ExportReport, VerificationError, verify_certificate, verify_export

_NOW: Final = dt.datetime(2026, 12, 24, tzinfo=dt.UTC)
_POLICY: Final = b"""\
[[rule]]
when = 'evidence.score > 0.9 && action in ["quarantine", "restrict"]'
vote = "approve"
reason = "certain enough"

[default]
vote = "none"
"""


class BrokenRuleError(Exception):
    """A decoder accepted what it must not, or made something else of it."""


@dataclass(frozen=True)
class Target:
    """`read` takes the bytes; it may raise `refusals` and nothing else. `corpus` gives valid inputs, of which `edit`
    makes others. `share` of all executions: slow targets have smaller ones.
    """

    name: str
    what: str
    read: Callable[[bytes], object]
    refusals: tuple[type[Exception], ...]
    share: int
    corpus: Callable[[], Sequence[bytes]]
    edit: Callable[[bytes, Random], bytes] = lambda text, rng: edit_bytes(text, rng, (text,))

    @property
    def inputs(self) -> Sequence[bytes]:
        return _corpus(self.corpus)


@cache
def _corpus(make: Callable[[], Sequence[bytes]]) -> Sequence[bytes]:
    return make()


def input_of(name: str, seed: int) -> bytes:
    """The input that a seed names, in any process."""
    target = TARGETS[name]
    rng = Random(f"{name}/{seed}")
    choice = rng.random()
    text = rng.choice(target.inputs)
    if choice < 0.02:
        return noise(rng)
    return target.edit(text, rng) if choice < 0.7 else edit_bytes(text, rng, target.inputs)


def _require(holds: object, rule: str) -> None:
    if not holds:
        raise BrokenRuleError(rule)


# ------------------------------------------------------------------------------------------------------ forms and files


def _form(kind: Any) -> Callable[[bytes], object]:
    def read(raw: bytes) -> None:
        _require(encode(decode(raw, kind)) == raw, "a value has one form")

    return read


def _command(raw: bytes) -> None:
    command = read_command(raw)
    check_content(command)
    _require(command.author and command.epoch >= 0 and command.digest, "a command is somebody's, of an epoch")


def _genesis(raw: bytes) -> None:
    _require(build_genesis(parse_genesis(raw).founders) == raw, "a genesis file says one thing in one way")


def _config(raw: bytes) -> None:
    found = parse_config(raw.decode(), "config.toml")
    _require(parse_config(format_config(found), "config.toml") == found, "a configuration must survive writing")


def _change(raw: bytes) -> None:
    before = material().genesis.epoch
    after = apply_change(before, decode(raw, Approvable), material().genesis.nonce)  # type: ignore[arg-type]  # a union is no type
    _require(after.number == 1 and after != before, "a change begins an epoch")


def _transport(raw: bytes) -> None:
    """A PEM certificate; after a zero byte the URIs in one, with newlines between; after a one the authorities."""
    if raw[:1] == b"\0":
        identity_from_uris(raw[1:].decode("latin-1").split("\n"))
    elif raw[:1] == b"\1":
        trusted = check_authorities(raw[1:])
        _require(check_authorities(trusted) == trusted, "authorities have one text")
    else:
        check_certificate(raw, AUTHORITY, _NOW)
        found = x509.load_pem_x509_certificate(raw)
        real = x509.load_pem_x509_certificate(NODE)
        _require(found.tbs_certificate_bytes == real.tbs_certificate_bytes, "a certificate cannot be changed")


# --------------------------------------------------------------------------------------------------------------- proofs


def _export(raw: bytes) -> None:
    _require(verify_export(raw.splitlines(keepends=True), material().genesis) == _real_record(), "a forged record")


@cache
def _real_record() -> ExportReport:
    return verify_export(material().export, material().genesis)


def _gist(report: CertificateReport) -> str:
    return repr(
        (report.proposal_id, report.action, report.target, report.digest, report.decision, sorted(report.votes.items()))
    )


@cache
def _proven() -> frozenset[str]:
    return frozenset(_gist(verify_certificate(proof, material().genesis)) for proof in material().certificates)


def _certificate(raw: bytes) -> None:
    _require(_gist(verify_certificate(raw, material().genesis)) in _proven(), "a forged certificate")


# --------------------------------------------------------------------------------------------------------- all of them


def _calls(name: str, what: str, kinds: Sequence[tuple[type[Message], type[Any]]]) -> Target:
    """Messages of calls, as the other side reads them. The first byte says which."""

    def read(raw: bytes) -> None:
        message, kind = kinds[raw[0] % len(kinds) if raw else 0]
        value = convert.from_message(message.FromString(raw[1:]), kind)
        again = convert.from_message(convert.to_message(value, message), kind)
        _require(repr(again) == repr(value), "a value must survive being sent")

    def corpus() -> list[bytes]:
        given = [convert.to_message(example(kind), message) for message, kind in kinds]
        return [bytes([index]) + message.SerializeToString(deterministic=True) for index, message in enumerate(given)]

    def edit(raw: bytes, rng: Random) -> bytes:
        return raw[:1] + edit_message(raw[1:], kinds[raw[0]][0], rng)

    return Target(name, what, read, (DecodeError, convert.FieldError), 20, corpus, edit)


_CONFIG: Final = NodeConfig(
    "node-1", "0.0.0.0:7001", PolicySettings("cel", file="policy.toml"), peers={"node-2": "host:7001"}
)
_STORED: Final = SafetyState | Checkpoint | Block | Header | Signed | QuorumCertificate
_TRANSPORT: Final = (NODE, b"\0acp://" + b"ab" * 32 + b"/node/node-1", b"\1" + AUTHORITY)

TARGETS: Final = {
    target.name: target
    for target in (
        Target("message", "messages between voters", _form(messages.Message), (MalformedError,), 30,
               lambda: [raw for kept in material().messages.values() for raw in kept], edit_json),
        Target("command", "commands, which are ordered and signed", _command, (CommandError,), 40,
               lambda: material().commands, edit_json),
        Target("stored", "blocks, certificates, promises on disk", _form(_STORED), (MalformedError,), 20,
               lambda: material().stored, edit_json),
        Target("change", "changes of the epoch", _change, (MalformedError, ChangeError), 20,
               lambda: material().changes, edit_json),
        Target("genesis", "the genesis file", _genesis, (GenesisError,), 5, lambda: [material().genesis.raw]),
        Target("config", "config.toml", _config, (ConfigError, UnicodeDecodeError), 10,
               lambda: [format_config(_CONFIG).encode()]),
        Target("policy", "rules of a voter", lambda raw: parse_cel_policy(raw.decode(), "policy.toml"),
               (PolicyError, UnicodeDecodeError), 2, lambda: [_POLICY]),
        Target("scenario", "fault scenarios", lambda raw: parse_scenario(raw.decode(), "scenario.toml"),
               (OperatorError, UnicodeDecodeError), 5,
               lambda: [path.read_bytes() for path in sorted(find_library().glob("*.toml"))]),
        Target("tls", "certificates of connections", _transport, (CertificateError,), 10, lambda: _TRANSPORT),
        Target("export", "exported records", _export, (VerificationError,), 1,
               lambda: [b"".join(material().export)], edit_lines),
        Target("certificate", "decision certificates", _certificate, (VerificationError,), 5,
               lambda: material().certificates, edit_json),
        _calls("request", "requests of clients", [(call.request_message, call.request) for call in methods.CALLS.values()]),
        _calls("answer", "answers of nodes, at the client",
               [(call.answer_message, call.answer) for call in methods.CALLS.values()]),
    )
}  # fmt: skip
"""By name."""
