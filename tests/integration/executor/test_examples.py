"""The commands for executors in deploy/examples: they report success only when the effect is there."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs

import pytest
from tests.support.http_service import http_service

EXAMPLES = Path(__file__).parents[3] / "deploy" / "examples" / "executors"

Answer = Callable[[str, str, bytes, str], Any]
"""What a server says to method, path, body and `Authorization`; None is 404."""


@pytest.fixture
def serve() -> Iterator[Callable[[Answer], str]]:
    """Starts servers on loopback; the address of each."""
    with ExitStack() as stack:

        def start(answer: Answer) -> str:
            def respond(method: str, path: str, body: bytes, headers: Mapping[str, str]) -> tuple[int, bytes]:
                said = answer(method, path, body, headers["Authorization"])
                return 404 if said is None else 200, json.dumps(said).encode()

            return f"http://127.0.0.1:{stack.enter_context(http_service(respond))}"

        yield start


def carry_out(script: str, action: str, target: str, environment: dict[str, str]) -> tuple[int, str]:
    """Exit code and output of a command for one decision."""
    done = subprocess.run(
        [sys.executable, EXAMPLES / script],
        input=json.dumps({"action": action, "target": target}),
        env=environment,
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        check=False,
    )
    return done.returncode, done.stdout.strip()


class Kubernetes:
    """As much of the API as the command needs: Deployments, their pods, and policies."""

    def __init__(self) -> None:
        self.replicas = {"agent-7": 2, "agent-8": 1}
        self.policies: dict[str, Any] = {}
        self.annotations = {"helper": {"agent-consensus/agent": "agent-7/helper"}}
        self.is_stuck = False
        """Pods do not end."""

    def pods(self) -> list[dict[str, Any]]:
        found = [name for name, count in self.replicas.items() for _ in range(count)]
        return [{"metadata": {"labels": {"app": name, "pod-template-hash": "x"}}} for name in found]

    def answer(self, method: str, path: str, body: bytes, authorization: str) -> Any:
        assert authorization == "Bearer secret"
        where, _, name = path.partition("/namespaces/agents/")[2].partition("/")
        said = json.loads(body) if body else {}
        if where == "pods":
            return {"items": self.pods()}
        if where == "deployments":
            if method == "PATCH":
                assert name.endswith("/scale")
                if not self.is_stuck:
                    self.replicas[name.removesuffix("/scale")] = said["spec"]["replicas"]
                return {}
            items = {
                each: {
                    "metadata": {"name": each, "annotations": self.annotations.get(each, {})},
                    "spec": {"replicas": count, "selector": {"matchLabels": {"app": each}}},
                }
                for each, count in self.replicas.items()
            }
            return items.get(name) if name else {"items": list(items.values())}
        assert where == "networkpolicies"
        if method == "DELETE":
            return self.policies.pop(name, None)
        if method == "POST" or (method == "PUT" and name in self.policies):
            self.policies[said["metadata"]["name"]] = said
        return self.policies.get(name) if name else {"items": list(self.policies.values())}


def test_kubernetes(serve: Callable[[Answer], str], tmp_path: Path) -> None:
    (tmp_path / "token").write_text("secret\n")
    cluster = Kubernetes()
    environment = {"KUBERNETES_API": serve(cluster.answer), "SERVICE_ACCOUNT": str(tmp_path), "SECONDS_FOR_PODS": "0.5"}

    def act(action: str, target: str) -> tuple[int, str]:
        return carry_out("kubernetes.py", action, target, environment)

    assert act("isolate", "agent-7") == (0, "isolate: done and checked")
    (policy,) = cluster.policies.values()
    assert policy["spec"] == {
        "podSelector": {"matchLabels": {"app": "agent-7"}},
        "policyTypes": ["Ingress", "Egress"],
    }
    everybody = {"metadata": {"name": "dns"}, "spec": {"podSelector": {}, "egress": [{}]}}
    cluster.policies["dns"] = everybody
    assert act("isolate", "agent-7") == (75, "agent-7 is cut off but for what dns allows")
    assert act("reconnect", "agent-7")[0] == 0
    assert list(cluster.policies) == ["dns"]

    cluster.is_stuck = True
    assert act("terminate", "agent-7") == (1, "agent-7 still has 2 pods")
    cluster.is_stuck = False
    assert act("terminate", "agent-7") == (0, "terminate: done and checked")
    assert cluster.replicas == {"agent-7": 0, "agent-8": 1}
    assert act("reconnect", "agent-7") == (75, "agent-7 has no pods: scale it up")
    assert act("terminate", "*")[0] == 0
    assert cluster.replicas == {"agent-7": 0, "agent-8": 0}
    assert act("terminate", "../agent-8") == (1, "agents has no Deployment ../agent-8")
    assert act("escalate", "agent-8")[0] == 1

    cluster.replicas |= {"helper": 1, "agent-7": 1, "agent-70": 1}
    cluster.policies.clear()
    for action, target, policies in (
        ("isolate", "agent-7/helper", 1),
        ("isolate", "agent-7", 3),
        ("reconnect", "agent-7", 1),
    ):
        assert (act(action, target)[0], len(cluster.policies)) == (0, policies)
    assert act("terminate", "agent-7")[0] == 0
    assert [name for name, count in cluster.replicas.items() if count] == ["agent-70"]
    (tmp_path / "token").unlink()
    assert act("terminate", "agent-7")[0] == 1


def test_tokens(serve: Callable[[Answer], str], tmp_path: Path) -> None:
    good = {"token-7", "token-7-helper", "token-8"}
    lost: set[str] = set()
    """Said to be revoked, and are not."""

    def answer(method: str, path: str, body: bytes, authorization: str) -> Any:
        assert (method, authorization) == ("POST", "Basic ZmVuY2U6c2VjcmV0")
        (token,) = parse_qs(body.decode())["token"]
        if path == "/revoke":
            good.difference_update({token} - lost)
            return {}
        return {"active": token in good}

    tokens = tmp_path / "tokens"
    tokens.mkdir()
    for number in (7, 8):
        (tokens / f"agent-{number}").write_text(f"token-{number}\n")
    (tokens / "agent-7%2Fhelper").write_text("token-7-helper")
    (tmp_path / "secret").write_text("secret\n")
    provider = serve(answer)
    environment = {
        "TOKENS": str(tokens),
        "REVOKE_URL": f"{provider}/revoke",
        "INTROSPECT_URL": f"{provider}/introspect",
        "CLIENT": "fence",
        "SECRET_FILE": str(tmp_path / "secret"),
    }

    def act(target: str) -> tuple[int, str]:
        return carry_out("revoke_token.py", "terminate", target, environment)

    assert act("agent-7") == (0, "revoked and checked")
    assert good == {"token-8"}
    assert act("agent") == (1, "there is no token of agent")
    assert act("../secret") == (1, "there is no token of ../secret")
    lost.add("token-8")
    assert act("agent-8") == (1, "still good: agent-8")
    assert act("*") == (75, "still good: agent-8")
    lost.clear()
    assert act("*") == (0, "revoked and checked")


def test_a_process_that_has_lost_its_enforcer_is_not_reported_as_ended() -> None:
    crew = f"crew-{os.getpid()}"

    def act(target: str) -> tuple[int, str]:
        return carry_out("supervised.py", "terminate", target, {"SECONDS_FOR_PROCESSES": "0"})

    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, env={"ACP_AGENT": f"{crew}/helper"}) as stray:
        assert act(crew) == (1, f"not ended: process {stray.pid}")
        assert act(f"{crew}/help")[0] in (0, 75)
    assert act(crew)[0] in (0, 75), "75 where this user cannot see all processes"
