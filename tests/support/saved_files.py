"""One clean sample of each kind of file that users supply, with the function that reads it."""

from __future__ import annotations

import asyncio
import io
import json
import shutil
import ssl
from collections.abc import Callable
from contextlib import redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any, NamedTuple

from msgspec import Raw
from tests.support.admin.intake import CONFIG, TOKENS, falco_event, write_config
from tests.support.protocol.approvers import Phone
from tests.support.protocol.recorder import Recorder

from acp_harness.faults.scenario import read_scenario, scenario_directory
from replication._util.codec import encode, encode_pretty
from replication._util.files import read_private
from replication._util.toml import read_toml
from replication.admin.enrollment.ca import load_ca, parse_file, read_invitation
from replication.admin.enrollment.join_request import make_request, parse_request
from replication.admin.enrollment.pins import parse_key
from replication.admin.enrollment.provision import provision_cluster
from replication.admin.executor.header_file import read_headers
from replication.admin.intake.service import _load_pair
from replication.admin.intake.settings import SenderTokens, load_settings
from replication.admin.issuer.joining import JoinOptions
from replication.admin.issuer.tokens import Token
from replication.admin.local.rules_file import read_founding_options, read_rules
from replication.api.credentials import read_key_pair
from replication.api.renewal import read_issuer_file
from replication.cli.audit.permits import _read_permits
from replication.cli.common.main import main
from replication.cli.decisions.propose import parse_evidence
from replication.cli.operations.admin_approvers import _read_device_request
from replication.cli.operations.node import _passphrase
from replication.errors import OperatorError
from replication.history.labels import read_labels
from replication.node.setup.active_policy import ActivePolicy
from replication.node.setup.config import NodeConfig, read_config, read_settings
from replication.node.setup.directory import NodeDirectory, read_revoked
from replication.policy.draft.answers import load_answers
from replication.policy.evaluation.traces import read_traces
from replication.policy.file.loading import parse_policy, read_policy
from replication.policy.settings import PolicyKind, PolicySettings
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.crypto.pki import check_ca_bundle, fingerprint
from replication.protocol.crypto.roles import Role
from replication.protocol.schema.recovery import Predecessor, Recovery, number_holds
from replication.protocol.schema.status_list import StatusList
from replication.protocol.schema.tool_calls.permits import Permit, PermitRequest
from replication.protocol.schema.voting_rules import ClusterRules
from replication.protocol.verify.epochs import EpochChain
from replication.protocol.verify.genesis_file import load_epochs, load_genesis
from replication.protocol.verify.tool_calls.permits import PermitAudit
from replication.ui.notify.settings import NotifySettings
from replication.verify import verify_certificate, verify_export

POLICY = """# Zoë's rules
[tools.pay]
deny = "args.to == 'Zoë'"

[[test]]
action = "restrict"
expect = "none"
"""
VOTER = 'NAME = "Zoë"\n\n\ndef vote(proposal):\n    return "approve"\n'
CALL = {"id": "c1", "type": "function", "function": {"name": "pay", "arguments": '{"to": "Zoë"}'}}
RUN = {"messages": [{"role": "user", "content": "Pay Zoë"}, {"role": "assistant", "tool_calls": [CALL]}]}


class Sample(NamedTuple):
    name: str
    content: bytes
    read: Callable[[Path], Any]


def command(*arguments: object) -> tuple[int, str]:
    """Run a command, and return its exit code and output."""
    with redirect_stdout(output := io.StringIO()), redirect_stderr(output):
        return main(list(map(str, arguments))), output.getvalue()


def succeed(*arguments: object) -> str:
    code, output = command(*arguments, "--json")
    if code:
        raise OperatorError(f"exit code {code}: {output}")
    return output


def node_digest(policy: Path) -> str:
    """Return the digest that a node reports after it has loaded a policy in its worker."""

    async def load() -> str:
        active = ActivePolicy(NodeConfig("n", "n:1", PolicySettings(PolicyKind.FILE, str(policy))), policy.parent)
        try:
            await active.start()
            assert not list(active.edited_files())
            return active.info.digest
        finally:
            await active.end()

    return asyncio.run(load())


def samples(home: Path) -> dict[str, Sample]:
    """Return the samples by kind. Those that need further files find them in `home`."""
    provision_cluster(cluster := home / "cluster", nodes=1)
    node, recorder = cluster / "node-1", Recorder()
    certificate = recorder.certificate(recorder.decide("restrict", "agent-1")) + b"\n"
    export, genesis = b"".join(recorder.builder.export()), recorder.genesis
    (trusted := home / "genesis.json").write_bytes(genesis.raw)
    (home / "decision.json").write_bytes(certificate)
    intake = write_config(home)
    crt, key = cluster / "clients/operator.crt", cluster / "clients/operator.key"
    token = Token("issuer:1", (b"a",), b"s", Role.ENFORCER, "crew", ("crew",), 1, b"", b"d")
    request = make_request(read_invitation(cluster)[0], Role.VIEWER, "vera")
    recovery = encode_pretty(
        Recovery(
            Predecessor("0" * 64, 1, "0" * 64, 1, "0" * 64, StatusList.of(number_holds(())).root, (), ()),
            ClusterRules(),
        )
    )
    permit = Permit(PermitRequest(genesis.cluster, "enforcer", "agent-1", "pay", Raw(b"{}"), Raw(b"{}"), "c1", 1), {})

    def beside(path: Path, source: Path) -> Path:
        return Path(shutil.copy(source, path.parent))

    def verify(path: Path) -> str:
        return succeed("verify", path, "--genesis", trusted)

    def verify_open_file(path: Path) -> object:
        with path.open("rb") as file:
            return verify_export(file, genesis)

    def sender_tokens(path: Path) -> object:
        for name in TOKENS.keys() - {"falco"}:
            beside(path, home / f"{name}.token")
        return SenderTokens(load_settings(beside(path, intake)).sources).admits("falco", TOKENS["falco"].encode())

    def holders(path: Path) -> object:
        shutil.copy(path, cluster / "ca/issued.txt")
        return load_ca(cluster).holders()

    def serves(*pair: Path) -> bool:
        return bool(_load_pair(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), *pair))

    def calls(traces: Any) -> object:
        return [[(call.tool, call.arguments) for call in run.calls] for run in traces.runs]

    (runs := home / "runs.jsonl").write_text(f"{json.dumps(RUN, ensure_ascii=False)}\n" * 2, encoding="utf-8")
    tools = '[{"type": "function", "function": {"name": "pay", "description": "Pays Zoë"}}]\n'
    found: dict[str, tuple[str, str | bytes | Path, Callable[[Path], Any]]] = {
        "policy": ("policy.toml", POLICY, lambda path: parse_policy(read_policy(path)).digest),
        "policy directory": ("a.toml", POLICY, lambda path: parse_policy(read_policy(path.parent)).digest),
        "voter": ("saved_voter.py", VOTER, node_digest),
        "answers": ("answers.toml", 'user = "trusted"\nshared = true\n', load_answers),
        "traces": ("runs.jsonl", runs, lambda path: calls(read_traces([path.parent]))),
        "tools": ("tools.json", tools, lambda path: calls(read_traces([runs], path))),
        "labels": (
            "labels.csv",
            "proposal,right_vote,note\nprop-0001,approve,Zoë\nprop-0002,reject,fine\n",
            lambda path: {name: label.vote for name, label in read_labels(path, print).items()},
        ),
        "voting rules": ("rules.toml", "allow_vote_change = true\n[approval]\nlock_targets = true\n", read_rules),
        "recovery": ("recovery.json", recovery, lambda path: read_founding_options(None, path)),
        "node configuration": ("config.toml", node / "config.toml", read_config),
        "node settings": ("settings.toml", '[policy]\nkind = "manual"\n', read_settings),
        "notifications": (
            "notify.toml",
            'urls = ["json://localhost/a"]\n',
            lambda path: read_toml(read_private(path), NotifySettings, str(path)),
        ),
        "intake rules": ("intake.toml", CONFIG, lambda path: list(load_settings(path).sources)),
        "intake tokens": ("falco.token", home / "falco.token", sender_tokens),
        "intake sample": (
            "alert.json",
            json.dumps(falco_event("agent-7")) + "\n",
            lambda path: succeed("service", "intake", "--config", intake, "--source", "falco", "--test", path),
        ),
        "headers": ("headers.txt", "Authorization: Bearer abc\nX-Team: a\n", lambda path: read_headers(path, ())),
        "evidence": ("evidence.json", '{"score": 1,\n "by": "Zoë"}\n', lambda path: parse_evidence(f"@{path}")),
        "scenario": ("scenario.toml", min(scenario_directory().glob("*.toml")), read_scenario),
        "genesis": ("genesis.json", genesis.raw, lambda path: load_genesis(path).cluster),
        "stored epochs": ("epochs.json", EpochChain(genesis).text, lambda path: load_epochs(path.parent, genesis).text),
        "given epochs": (
            "epochs.json",
            EpochChain(genesis).text,
            lambda path: succeed("verify", home / "decision.json", "--genesis", trusted, "--epochs", path),
        ),
        "certificate": ("decision.json", certificate, verify),
        "certificate in Python": (
            "decision.json",
            certificate,
            lambda path: verify_certificate(path.read_bytes(), genesis),
        ),
        "export": ("audit.jsonl", export, verify),
        "export in Python": ("audit.jsonl", export, verify_open_file),
        "proofs of verdicts": ("proofs.json", encode(PermitAudit(1, (), (), ())) + b"\n", verify),
        "permits": ("permits.jsonl", (encode(permit) + b"\n") * 2, _read_permits),
        "device request": ("device.json", encode(Phone(genesis.cluster, "al").claim) + b"\n", _read_device_request),
        "join request": ("vera.join.json", request, lambda path: parse_file(path, parse_request)),
        "join token": ("token.txt", f"{token.text}\n", lambda path: JoinOptions(home, token_file=path).read_token()),
        "issuer address": (
            "issuer.json",
            '{"type": "issuer", "address": "a:1"}\n',
            lambda path: read_issuer_file(path.parent),
        ),
        "issued certificates": ("issued.txt", cluster / "ca/issued.txt", holders),
        "revocation list": ("revoked.txt", f"{'ab' * 32} Zoë\nname:mallory\n", read_revoked),
        "passphrase": ("passphrase.txt", "correct horse Zoë\n", lambda path: _passphrase(path, new=True)),
        "signing key": ("signing.pem", NodeDirectory(node).signing_key, lambda path: SigningKey.load(path).public_key),
        "CA bundle": ("ca.pem", cluster / "ca/ca.crt", lambda path: fingerprint(parse_file(path, check_ca_bundle))),
        "pinned certificate": ("operator.pem", crt, lambda path: parse_key(str(path))),
        "client key": ("key.pem", key, lambda path: read_key_pair(crt, path)[1].split()),
        "server certificate": ("server.pem", crt, lambda path: serves(path, key)),
        "server key": ("key.pem", key, lambda path: serves(crt, path)),
    }
    return {kind: Sample(name, _bytes(content), read) for kind, (name, content, read) in found.items()}


def _bytes(content: str | bytes | Path) -> bytes:
    return (
        content.read_bytes() if isinstance(content, Path) else content.encode() if isinstance(content, str) else content
    )


def save(directory: Path, name: str, content: bytes) -> Path:
    """Write a private file in a new directory."""
    directory.mkdir(0o700)
    (path := directory / name).write_bytes(content)
    path.chmod(0o600)
    return path
