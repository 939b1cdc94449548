"""The fuzz targets: each decoder with its permitted errors, its required properties and its seed inputs.

`TARGETS` at the end lists them. A target's `read` function decodes one input, and then uses `_require` to check what
must hold for anything that the decoder accepts, for example that it encodes to the same bytes again. `runner` counts an
expected error as a correct rejection, and any other exception as a failure.
"""

from __future__ import annotations

import datetime as dt
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import cache
from random import Random
from typing import Any, Final

from cryptography import x509
from google.protobuf.message import DecodeError, Message

from acp_harness.faults.scenario import parse_scenario, scenario_directory
from acp_harness.fuzzing.corpus import CA_CERTIFICATE, NODE_CERTIFICATE, build_corpus, example
from acp_harness.fuzzing.mutation import mutate_bytes, mutate_json, mutate_lines, mutate_message, random_bytes
from replication._util.codec import decode, encode
from replication._util.errors import ConfigError, MalformedError
from replication._util.text import trim
from replication.api import convert, methods
from replication.errors import OperatorError, VerificationError
from replication.node.setup.config import NodeConfig, format_config, parse_config
from replication.node.storage.snapshots import Snapshot
from replication.policy.errors import PolicyError
from replication.policy.file.validation import validate_policy
from replication.policy.settings import PolicyKind, PolicySettings
from replication.protocol.crypto.pki import check_ca_bundle, check_certificate
from replication.protocol.crypto.roles import identity_from_uris
from replication.protocol.errors import CertificateError, ChangeError, CommandError, GenesisError, UpgradeNeededError
from replication.protocol.ledger.admission import read_command, require_valid_content
from replication.protocol.ordering import messages
from replication.protocol.ordering.safety_rules import SafetyState
from replication.protocol.schema.blocks import Block, Header
from replication.protocol.schema.epochs import Approvable, apply_change
from replication.protocol.schema.genesis import build_genesis, parse_genesis
from replication.protocol.schema.signatures import QuorumCertificate, Signed
from replication.verify import CertificateReport, ExportReport, verify_certificate, verify_export

_NOW: Final = dt.datetime(2026, 12, 24, tzinfo=dt.UTC)
_POLICY: Final = b"""\
agents = ["support"]
[tools."refund*"]
content = ["amount"]
known = { to = ["*@example.com"] }
deny = ["args.amount > 5000", { when = "untrusted", reason = "no" }]
[[proposal]]
when = 'evidence.score > 0.9 && action in ["quarantine", "restrict"]'
vote = "approve"
reason = "certain enough"
"""


class PropertyViolationError(Exception):
    """A decoder accepted an invalid input, or changed the meaning of a valid input."""


@dataclass(frozen=True)
class Target:
    """A decoder to fuzz.

    Attributes:
        name: The name for `--target`.
        description: The kind of input that the decoder reads.
        read: The function that decodes an input and checks the decoder's properties.
        expected_errors: The only exceptions that `read` may raise.
        weight: The target's relative share of all executions. Slow targets have lower weights.
        corpus: The function that returns valid inputs.
        mutate: The structure-aware mutation for those inputs.
    """

    name: str
    description: str
    read: Callable[[bytes], object]
    expected_errors: tuple[type[Exception], ...]
    weight: int
    corpus: Callable[[], Sequence[bytes]]
    mutate: Callable[[bytes, Random], bytes] = lambda text, rng: mutate_bytes(text, rng, (text,))

    @property
    def inputs(self) -> Sequence[bytes]:
        """The target's valid inputs, computed once per process."""
        return _corpus(self.corpus)


@cache
def _corpus(make: Callable[[], Sequence[bytes]]) -> Sequence[bytes]:
    return make()


def generate_input(name: str, seed: int) -> bytes:
    """Return the input for a target and seed, which is the same in every process."""
    target = TARGETS[name]
    rng = Random(f"{name}/{seed}")
    choice = rng.random()
    text = rng.choice(target.inputs)
    if choice < 0.02:
        return random_bytes(rng)
    return target.mutate(text, rng) if choice < 0.7 else mutate_bytes(text, rng, target.inputs)


def _require(condition: object, message: str) -> None:
    if not condition:
        raise PropertyViolationError(message)


# ----------------------------------------------------------------------------------------------------- values and files


def _round_trip(kind: Any) -> Callable[[bytes], object]:
    def read(raw: bytes) -> None:
        _require(encode(decode(raw, kind)) == raw, "the decoder accepted a non-canonical encoding")

    return read


def _command(raw: bytes) -> None:
    command = read_command(raw)
    require_valid_content(command)
    _require(
        command.author and command.epoch >= 0 and command.digest,
        "the decoder accepted a command without an author, epoch or digest",
    )


def _genesis(raw: bytes) -> None:
    genesis = parse_genesis(raw)
    canonical = build_genesis(genesis.document)
    # Editors and git may change the byte order mark and the blanks, which must not change the cluster's identity.
    _require(trim(raw).split() == canonical.split(), "the decoder accepted a non-canonical genesis file")
    _require(genesis.raw == canonical, "the decoder kept a non-canonical genesis file")


def _config(raw: bytes) -> None:
    config = parse_config(raw.decode(), "config.toml")
    _require(
        parse_config(format_config(config), "config.toml") == config,
        "the configuration changed when it was written and parsed again",
    )


def _change(raw: bytes) -> None:
    before = build_corpus().genesis.epoch
    # mypy does not accept a union as a type
    after = apply_change(before, decode(raw, Approvable), build_corpus().genesis.nonce)  # type: ignore[arg-type]
    _require(after.number == 1 and after != before, "an accepted governance change did not start a new epoch")


def _tls(raw: bytes) -> None:
    """Decode a PEM certificate, newline-separated URIs (first byte 0), or a CA bundle (first byte 1)."""
    if raw[:1] == b"\0":
        identity_from_uris(raw[1:].decode("latin-1").split("\n"))
    elif raw[:1] == b"\1":
        trusted = check_ca_bundle(raw[1:])
        _require(check_ca_bundle(trusted) == trusted, "normalizing a CA bundle twice gave a different result")
    else:
        check_certificate(raw, CA_CERTIFICATE, _NOW)
        parsed = x509.load_pem_x509_certificate(raw)
        genuine = x509.load_pem_x509_certificate(NODE_CERTIFICATE)
        _require(
            parsed.tbs_certificate_bytes == genuine.tbs_certificate_bytes, "a modified TLS certificate was accepted"
        )


# --------------------------------------------------------------------------------------------------------------- proofs


def _export(raw: bytes) -> None:
    report = verify_export(raw.splitlines(keepends=True), build_corpus().genesis)
    _require(
        replace(report, erased_evidence=0) == _genuine_export_report(),  # Anyone may remove evidence.
        "a forged audit log export was accepted",
    )


@cache
def _genuine_export_report() -> ExportReport:
    return verify_export(build_corpus().export, build_corpus().genesis)


def _claims(report: CertificateReport) -> str:
    return repr(
        (report.proposal_id, report.action, report.target, report.digest, report.decision, sorted(report.votes.items()))
    )


@cache
def _genuine_claims() -> frozenset[str]:
    return frozenset(
        _claims(verify_certificate(proof, build_corpus().genesis)) for proof in build_corpus().certificates
    )


def _certificate(raw: bytes) -> None:
    _require(
        _claims(verify_certificate(raw, build_corpus().genesis)) in _genuine_claims(),
        "a forged decision certificate was accepted",
    )


# -------------------------------------------------------------------------------------------------------- target table


def _calls(name: str, description: str, kinds: Sequence[tuple[type[Message], type[Any]]]) -> Target:
    """Return a target for RPC requests or responses. The first byte of an input selects the message type."""

    def read(raw: bytes) -> None:
        message, kind = kinds[raw[0] % len(kinds) if raw else 0]
        value = convert.from_message(message.FromString(raw[1:]), kind)
        round_tripped = convert.from_message(convert.to_message(value, message), kind)
        _require(repr(round_tripped) == repr(value), "the value changed when it was converted to protobuf and back")

    def corpus() -> list[bytes]:
        samples = [convert.to_message(example(kind), message) for message, kind in kinds]
        return [bytes([index]) + message.SerializeToString(deterministic=True) for index, message in enumerate(samples)]

    def mutate(raw: bytes, rng: Random) -> bytes:
        return raw[:1] + mutate_message(raw[1:], kinds[raw[0]][0], rng)

    return Target(name, description, read, (DecodeError, convert.FieldError), 20, corpus, mutate)


_CONFIG: Final = NodeConfig(
    "node-1", "0.0.0.0:7001", PolicySettings(PolicyKind.FILE, file="policy.toml"), peers={"node-2": "host:7001"}
)
_STORED: Final = SafetyState | Snapshot | Block | Header | Signed | QuorumCertificate
_TLS_INPUTS: Final = (NODE_CERTIFICATE, b"\0acp://" + b"ab" * 32 + b"/node/node-1", b"\1" + CA_CERTIFICATE)

TARGETS: Final = {
    target.name: target
    for target in (
        Target("message", "messages between nodes", _round_trip(messages.Message), (MalformedError,), 30,
               lambda: [raw for kept in build_corpus().messages.values() for raw in kept], mutate_json),
        Target("command", "signed commands", _command, (CommandError,), 40,
               lambda: build_corpus().commands, mutate_json),
        Target("stored", "stored blocks and safety state", _round_trip(_STORED), (MalformedError,), 20,
               lambda: build_corpus().stored, mutate_json),
        Target("change", "governance changes", _change, (MalformedError, ChangeError), 20,
               lambda: build_corpus().changes, mutate_json),
        Target("genesis", "the genesis file", _genesis, (GenesisError, UpgradeNeededError), 5,
               lambda: [build_corpus().genesis.raw]),
        Target("config", "config.toml", _config, (ConfigError, UnicodeDecodeError), 10,
               lambda: [format_config(_CONFIG).encode()]),
        Target("policy", "policy files", lambda raw: validate_policy({"policy.toml": raw.decode()}),
               (PolicyError, UnicodeDecodeError), 2, lambda: [_POLICY]),
        Target("scenario", "fault scenarios", lambda raw: parse_scenario(raw.decode(), "scenario.toml"),
               (OperatorError, UnicodeDecodeError), 5,
               lambda: [path.read_bytes() for path in sorted(scenario_directory().glob("*.toml"))]),
        Target("tls", "TLS certificates", _tls, (CertificateError,), 10, lambda: _TLS_INPUTS),
        Target("export", "audit log exports", _export, (VerificationError,), 1,
               lambda: [b"".join(build_corpus().export)], mutate_lines),
        Target("certificate", "decision certificates", _certificate, (VerificationError,), 5,
               lambda: build_corpus().certificates, mutate_json),
        _calls("request", "RPC requests", [(call.request_message, call.request) for call in methods.CALLS.values()]),
        _calls("response", "RPC responses",
               [(call.response_message, call.response) for call in methods.CALLS.values()]),
    )
}  # fmt: skip
"""All fuzz targets, by name."""
