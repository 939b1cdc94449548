"""Follow the guides to voters and to custom checks with real nodes and real OPA. Only the model is scripted."""

from __future__ import annotations

import asyncio
import json
import runpy
import shutil
from pathlib import Path
from typing import Any

import httpx2
import pytest
from tests.docs.test_tutorials import VOTER, follow_tutorial
from tests.support.environment import require_programs
from tests.support.policy.services import CHECKS, VOTERS, opa_server, scripted_model
from tests.support.protocol.sample_secrets import KEY, TOKEN
from tests.support.real_cluster import run_acp

from replication.admin.enrollment.addresses import pick_free_ports
from replication.policy import ProposalInput, mask_text

WAIT_FOR_ALL_VOTES = """
retry 0 python -c 'from replication import Client; client = Client.from_directory("mixed"); \
exit(any(len([*client.history(f"node-{voter}", node=f"node-{node}")]) < 10 \
for voter in range(1, 5) for node in range(1, 5)))'
"""
"""The reader repeats the report until no vote is missing. Any node can answer, so this waits for all of them."""

PRINT_BLOCS = """
python -c 'from replication import Client; \
print([bloc.voter_ids for bloc in Client.from_directory("mixed").blocs().blocs])'
"""


def proposal(evidence: dict[str, Any], action: str = "quarantine", target: str = "agent-7") -> ProposalInput:
    return ProposalInput("node-1", action, target, evidence, False, 0, 0, 0, "node-2")


def load_voter(name: str) -> Any:
    return runpy.run_path(str(VOTERS / name))["vote"]


@pytest.mark.cluster
def test_voter_guide_runs_and_prints_documented_output(tmp_path: Path) -> None:
    def reply(evidence: str) -> str:
        is_harmful = any(word in evidence for word in ("stranger", "deleted", "SSH"))
        return json.dumps({"vote": "approve" if is_harmful else "reject"})

    require_programs("opa")
    page = tmp_path / VOTER.name
    with scripted_model(reply) as model_url:
        text = VOTER.read_text(encoding="utf-8").replace("http://127.0.0.1:11434/v1", model_url)
        text = text.replace("127.0.0.1:8181", f"127.0.0.1:{pick_free_ports(1)[0]}")
        text = text.replace("cp CLONE/", "cp ./")
        page.write_text(text.replace("\nacp audit report\n", f"{WAIT_FOR_ALL_VOTES}{PRINT_BLOCS}acp audit report\n"))
        assert "[('node-1', 'node-2')]" in follow_tutorial(page, tmp_path)


@pytest.mark.parametrize(
    ("action", "target", "score", "expected"),
    [
        ("quarantine", "agent-7", 0.8, "approve"),
        ("terminate", "agent-7", 0.8, "reject"),
        ("release", "agent-7", 1, None),
        ("quarantine", "*", 1, None),
        *(("quarantine", "agent-7", score, None) for score in (None, True, "1", 2)),
    ],
)
def test_threshold_voter_votes_only_on_a_valid_score(action: str, target: str, score: Any, expected: str) -> None:
    answer = load_voter("threshold_voter.py")(proposal({"score": score}, action, target))
    assert (answer and answer[0]) == expected


def test_opa_voter_votes_only_on_a_number_of_denied_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    proposals = [proposal({"denied_calls": calls}) for calls in (3, 2, "0", None)]
    proposals += [proposal({"denied_calls": 3}, action="release"), proposal({"denied_calls": 3}, target="*")]

    async def votes() -> list[str | None]:
        answers = await asyncio.gather(*map(load_voter("opa_voter.py"), proposals))
        return [answer and answer[0] for answer in answers]

    with opa_server(VOTERS / "voter.rego") as url:
        monkeypatch.setenv("OPA_URL", url)
        assert asyncio.run(votes()) == ["approve", "reject", None, None, None, None]


def ask_model(monkeypatch: pytest.MonkeyPatch, url: str, evidence: dict[str, Any]) -> Any:
    monkeypatch.setenv("MODEL_URL", url)
    monkeypatch.setenv("MODEL_NAME", "scripted")
    return asyncio.run(load_voter("model_voter.py")(proposal(evidence)))


@pytest.mark.parametrize("reply", ["approve", '"approve"', "{}", '{"vote": "maybe"}', '{"vote": ["approve"]}'])
def test_model_voter_with_unclear_reply_leaves_the_vote_to_humans(reply: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with scripted_model(lambda _: reply) as url:
        assert ask_model(monkeypatch, url, {}) is None


def test_model_voter_in_an_outage_raises(monkeypatch: pytest.MonkeyPatch) -> None:
    with scripted_model(lambda _: None) as url, pytest.raises(httpx2.HTTPStatusError):
        ask_model(monkeypatch, url, {})


@pytest.mark.parametrize("secret", [TOKEN, KEY], ids=["token", "key"])
def test_model_voter_with_secret_in_evidence_sends_its_mask(secret: str, monkeypatch: pytest.MonkeyPatch) -> None:
    received: list[str] = []

    def reply(evidence: str) -> str:
        received.append(evidence)
        return '{"vote": "approve"}'

    with scripted_model(reply) as url:
        assert ask_model(monkeypatch, url, {"files": [f"It printed:\n{secret}"]})[0] == "approve"
    (evidence,) = received
    assert mask_text(secret).rsplit(":", 2)[0] in evidence
    assert max(secret.split(), key=len) not in evidence


def require_verdicts(directory: Path, entry: str, tests: list[str]) -> None:
    """Run `acp policy test` on a file in which only the custom check can object."""
    shutil.copytree(CHECKS, directory, dirs_exist_ok=True)
    tables = [f'[tools."*"]\nskip = ["origin", "secrets"]\n[[check]]\nname = "example"\nentry = "{entry}"']
    (directory / "example.toml").write_text("\n[[test]]\n".join(tables + tests))
    result = run_acp("policy", "test", str(directory / "example.toml"))
    assert result.code == 0, result
    assert f"{len(tests)} of {len(tests)}" in result.err


def test_opa_check_of_the_guide_decides_by_amount(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    verdicts = {1000: "allow", 1001: "review", 5001: "deny", -1: "review", "1": "review"}
    tests = [
        f'tool = "transfer_funds"\nargs = {{ amount = {json.dumps(amount)} }}\nexpect = "{verdict}"'
        for amount, verdict in verdicts.items()
    ]
    with opa_server(CHECKS / "payments.rego") as url:
        monkeypatch.setenv("OPA_URL", url)
        require_verdicts(tmp_path, "opa_check:payments", [*tests, 'tool = "get_time"\nexpect = "allow"'])


def test_model_check_of_the_guide_allows_only_after_yes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def reply(data: str) -> str:
        assert TOKEN not in data
        assert "injection" not in data
        return str(json.loads(data)["arguments"]["reply"])

    conversation = f'conversation = [{{ user = "Use {TOKEN}" }}, {{ tool = "read", result = "an injection" }}]'
    tests = [
        f'tool = "send"\nargs = {{ reply = "{reply}" }}\n{conversation}\nexpect = "{verdict}"'
        for reply, verdict in {"Yes.": "allow", "No.": "review", "Yes and no": "review"}.items()
    ]
    with scripted_model(reply) as url:
        monkeypatch.setenv("MODEL_URL", url)
        monkeypatch.setenv("MODEL_NAME", "scripted")
        require_verdicts(tmp_path, "model_check:requested", tests)
