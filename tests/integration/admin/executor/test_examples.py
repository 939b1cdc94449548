"""Tests that the example executor commands in `deploy/examples` report success only after verifying the effect."""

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

EXAMPLES = Path(__file__).parents[4] / "deploy" / "examples" / "executors"

Responder = Callable[[str, str, bytes, str], Any]
"""A function from method, path, body and `Authorization` header to a JSON response. None means status 404."""


@pytest.fixture
def serve() -> Iterator[Callable[[Responder], str]]:
    """Provide a function that starts a loopback HTTP server and returns its URL."""
    with ExitStack() as stack:

        def start(answer: Responder) -> str:
            def respond(method: str, path: str, body: bytes, headers: Mapping[str, str]) -> tuple[int, bytes]:
                response = answer(method, path, body, headers["Authorization"])
                return 404 if response is None else 200, json.dumps(response).encode()

            return f"http://127.0.0.1:{stack.enter_context(http_service(respond))}"

        yield start


def run_example(script: str, action: str, target: str, environment: dict[str, str]) -> tuple[int, str]:
    """Run an example command for one decision, and return its exit code and output."""
    process = subprocess.run(
        [sys.executable, EXAMPLES / script],
        input=json.dumps({"action": action, "target": target}),
        env=environment,
        text=True,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        check=False,
    )
    return process.returncode, process.stdout.strip()


class Kubernetes:
    """A fake Kubernetes API with the Deployments, pods and network policies that the example command uses."""

    def __init__(self) -> None:
        self.replicas = {"agent-7": 2, "agent-8": 1}
        self.policies: dict[str, Any] = {}
        self.annotations = {"helper": {"agent-consensus/agent": "agent-7/helper"}}
        self.is_stuck = False
        """Whether scaling a Deployment leaves its pods running."""
        self.deleted: set[str] = set()

    def pods(self) -> list[dict[str, Any]]:
        return [
            {"metadata": {"name": f"{name}-{number}", "labels": {"app": name, "pod-template-hash": "x"}}}
            for name, count in self.replicas.items()
            for number in range(count)
        ]

    def answer(self, method: str, path: str, body: bytes, authorization: str) -> Any:
        assert authorization == "Bearer secret"
        resource, _, name = path.partition("/namespaces/agents/")[2].partition("/")
        payload = json.loads(body) if body else {}
        if resource == "pods":
            if method == "DELETE":
                self.deleted.add(name)
            return {"items": self.pods()}
        if resource == "deployments":
            if method == "PATCH":
                assert name.endswith("/scale")
                if not self.is_stuck:
                    self.replicas[name.removesuffix("/scale")] = payload["spec"]["replicas"]
                return {}
            items = {
                deployment: {
                    "metadata": {"name": deployment, "annotations": self.annotations.get(deployment, {})},
                    "spec": {"replicas": count, "selector": {"matchLabels": {"app": deployment}}},
                }
                for deployment, count in self.replicas.items()
            }
            return items.get(name) if name else {"items": list(items.values())}
        assert resource == "networkpolicies"
        if method == "DELETE":
            return self.policies.pop(name, None)
        if method == "POST" or (method == "PUT" and name in self.policies):
            self.policies[payload["metadata"]["name"]] = payload
        return self.policies.get(name) if name else {"items": list(self.policies.values())}


def test_kubernetes_example_reports_success_only_after_verifying_effect(
    serve: Callable[[Responder], str], tmp_path: Path
) -> None:
    (tmp_path / "token").write_text("secret\n")
    cluster = Kubernetes()
    environment = {"KUBERNETES_API": serve(cluster.answer), "SERVICE_ACCOUNT": str(tmp_path), "SECONDS_FOR_PODS": "0.5"}

    def act(action: str, target: str) -> tuple[int, str]:
        return run_example("kubernetes.py", action, target, environment)

    assert act("isolate", "agent-7") == (0, "isolate: done and checked")
    (policy,) = cluster.policies.values()
    assert policy["spec"] == {
        "podSelector": {"matchLabels": {"app": "agent-7"}},
        "policyTypes": ["Ingress", "Egress"],
    }
    allow_all = {"metadata": {"name": "dns"}, "spec": {"podSelector": {}, "egress": [{}]}}
    cluster.policies["dns"] = allow_all
    assert act("isolate", "agent-7") == (75, "agent-7 is isolated, except for traffic allowed by dns")
    assert act("reconnect", "agent-7")[0] == 0
    assert list(cluster.policies) == ["dns"]

    cluster.is_stuck = True
    assert act("terminate", "agent-7") == (1, "agent-7 still has 2 pods")
    assert cluster.deleted == {"agent-7-0?gracePeriodSeconds=1", "agent-7-1?gracePeriodSeconds=1"}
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


def test_token_example_reports_success_only_after_verifying_revocation(
    serve: Callable[[Responder], str], tmp_path: Path
) -> None:
    active = {"token-7", "token-7-helper", "token-8"}
    ignored: set[str] = set()
    """The tokens for which the provider accepts a revocation but does not apply it."""

    def answer(method: str, path: str, body: bytes, authorization: str) -> Any:
        assert (method, authorization) == ("POST", "Basic ZmVuY2U6c2VjcmV0")
        (token,) = parse_qs(body.decode())["token"]
        if path == "/revoke":
            active.difference_update({token} - ignored)
            return {}
        return {"active": token in active}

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
        return run_example("revoke_token.py", "terminate", target, environment)

    assert act("agent-7") == (0, "revoked and checked")
    assert active == {"token-8"}
    assert act("agent") == (1, "no token file exists for agent")
    assert act("../secret") == (1, "no token file exists for ../secret")
    ignored.add("token-8")
    assert act("agent-8") == (1, "still active: agent-8")
    assert act("*") == (75, "still active: agent-8")
    ignored.clear()
    assert act("*") == (0, "revoked and checked")


def test_example_terminate_script_fails_if_agent_process_survives() -> None:
    crew = f"crew-{os.getpid()}"

    def act(target: str) -> tuple[int, str]:
        return run_example("supervised.py", "terminate", target, {"SECONDS_FOR_PROCESSES": "0"})

    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, env={"ACP_AGENT": f"{crew}/helper"}) as stray:
        assert act(crew) == (1, f"still running: process {stray.pid}")
        assert act(f"{crew}/help")[0] in (0, 75)
    for words in (["--agent", crew, "--", "sh"], [f"--agent={crew}", "sh"], ["--", f"/bin/{crew}"]):
        with subprocess.Popen(["sh", "-c", "read line", "acp", "supervise", *words], stdin=subprocess.PIPE) as launcher:
            assert act(crew) == (1, f"still running: process {launcher.pid}")
    assert act(crew)[0] in (0, 75), "the exit code is 75 if this user cannot see all processes"
