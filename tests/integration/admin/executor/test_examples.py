"""Tests that the example executor commands in `deploy/examples` report success only after verifying the effect."""

from __future__ import annotations

import base64
import datetime as dt
import ipaddress
import json
import os
import signal
import ssl
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qs, unquote_plus

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from tests.support.admin.fake_kubernetes import FakeKubernetes, Reply, expression, owned_by

EXAMPLES = Path(__file__).parents[4] / "deploy" / "examples" / "executors"
DONE = "terminate: done and checked"
SHORT_WAIT = {"SECONDS_FOR_PODS": "0.2"}

STRICT_PYTHON = """
import runpy, ssl, sys

def create_strict_context(*arguments, create=ssl.create_default_context, **options):
    context = create(*arguments, **options)
    context.verify_flags |= ssl.VERIFY_X509_STRICT | ssl.VERIFY_X509_PARTIAL_CHAIN
    return context

ssl.create_default_context = create_strict_context
runpy.run_path(sys.argv[1], run_name="__main__")
"""
"""A program that runs a script with the TLS defaults of Python 3.13."""

Responder = Callable[[str, str, bytes, Mapping[str, str]], Reply]
"""A function of the method, path, body and headers. The status 0 closes the connection without an answer."""

Serve = Callable[..., str]
Act = Callable[..., tuple[int, str]]


class ExampleServer(ThreadingHTTPServer):
    request_queue_size = 128


@pytest.fixture
def serve() -> Iterator[Serve]:
    """Provide a function that starts a loopback server and returns its URL."""
    with ExitStack() as stack:

        def start(answer: Responder, tls: ssl.SSLContext | None = None) -> str:
            class Handler(BaseHTTPRequestHandler):
                def handle_request(self) -> None:
                    body = self.rfile.read(int(self.headers["Content-Length"] or 0))
                    status, response, *headers = answer(self.command, self.path, body, dict(self.headers))
                    if status:
                        with suppress(ConnectionError):
                            self.send_response(status)
                            for header in dict(*headers).items():
                                self.send_header(*header)
                            self.end_headers()
                            self.wfile.write(json.dumps(response).encode())

                do_GET = do_POST = do_PUT = do_PATCH = do_DELETE = handle_request  # noqa: N815

                def log_message(self, *_arguments: object) -> None:
                    """Suppress the request log."""

            server = stack.enter_context(ExampleServer(("127.0.0.1", 0), Handler))
            if tls:
                server.socket = tls.wrap_socket(server.socket, server_side=True)
            threading.Thread(target=server.serve_forever, args=(0.01,)).start()
            stack.callback(server.shutdown)
            return f"{'https' if tls else 'http'}://127.0.0.1:{server.server_port}"

        yield start


def old_authority(directory: Path) -> ssl.SSLContext:
    """Write a `ca.crt` without key identifiers, and return the context of a server that it has certified."""
    authority, key = (ec.generate_private_key(ec.SECP256R1()) for _ in range(2))
    now = dt.datetime.now(dt.UTC)

    def certificate(name: str, subject_key: ec.EllipticCurvePrivateKey, extension: x509.ExtensionType) -> bytes:
        issuer, subject = (x509.Name.from_rfc4514_string(f"CN={text}") for text in ("authority", name))
        builder = x509.CertificateBuilder(
            issuer, subject, subject_key.public_key(), len(name), now - dt.timedelta(1), now + dt.timedelta(1)
        )
        signed = builder.add_extension(extension, name == "authority").sign(authority, hashes.SHA256())
        return signed.public_bytes(serialization.Encoding.PEM)

    (directory / "ca.crt").write_bytes(certificate("authority", authority, x509.BasicConstraints(True, None)))
    names = x509.SubjectAlternativeName([x509.IPAddress(ipaddress.ip_address("127.0.0.1"))])
    private = key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    (directory / "server.pem").write_bytes(certificate("server", key, names) + private)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(directory / "server.pem")
    return context


@pytest.fixture
def processes() -> list[subprocess.Popen[str]]:
    """The commands that a test has started, so that a server can kill one in the middle of a request."""
    return []


@pytest.fixture
def run_example(processes: list[subprocess.Popen[str]]) -> Act:
    """Provide a function that runs an example command for one decision, and returns its exit code and output."""

    def run(
        script: str, decision: dict[str, str], environment: dict[str, str], options: Sequence[str] = ()
    ) -> tuple[int, str]:
        command = [sys.executable, "-S", *options, EXAMPLES / script]
        pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        with subprocess.Popen(command, env=environment, text=True, **pipes) as process:
            processes.append(process)
            output, _ = process.communicate(json.dumps(decision))
        assert "Traceback" not in output
        return process.returncode, output.strip()

    return run


def conclusion(result: tuple[int, str]) -> tuple[int, str]:
    """Return a command's exit code and last line."""
    return result[0], result[1].splitlines()[-1]


class TestKubernetes:
    @pytest.fixture
    def cluster(self) -> FakeKubernetes:
        return FakeKubernetes()

    @pytest.fixture
    def act(self, cluster: FakeKubernetes, serve: Serve, run_example: Act, tmp_path: Path) -> Act:
        (tmp_path / "token").write_text("secret\n")
        environment = {"KUBERNETES_API": serve(cluster.answer), "SERVICE_ACCOUNT": str(tmp_path)}

        def run(action: str, target: str, **variables: str) -> tuple[int, str]:
            return run_example("kubernetes.py", {"action": action, "target": target}, environment | variables)

        return run

    def test_terminate_stops_the_agent_and_its_sub_agents_only(self, cluster: FakeKubernetes, act: Act) -> None:
        cluster.deploy("agent-7")
        cluster.deploy("agent-70")
        cluster.deploy("helper", agent="agent-7/helper")
        cluster.deploy("barista", agent="agent-70/café")
        assert act("terminate", "../agent-7") == (1, "agents has no Deployment ../agent-7")
        assert act("escalate", "agent-7")[0] == 1
        assert cluster.changes == []

        assert conclusion(act("terminate", "agent-7")) == (0, DONE)
        assert (cluster.scaled_down(), set(cluster.pods)) == ({"agent-7", "helper"}, {"agent-70-1", "barista-1"})
        assert act("terminate", "agent-70/caf%C3%A9") == (0, f"scaled barista to zero\n{DONE}")
        assert conclusion(act("terminate", "*")) == (0, DONE)
        assert cluster.pods == {}

    @pytest.mark.parametrize(
        "selector",
        [
            {"matchExpressions": [expression("agent", "In", "a", "z")]},
            {"matchLabels": {"app": "agents"}, "matchExpressions": [expression("agent", "In", "a")]},
            {"matchExpressions": [expression("agent", "NotIn", "b", "c"), expression("absent", "NotIn", "x")]},
            {"matchExpressions": [expression("only-a", "Exists")]},
            {"matchExpressions": [expression("app", "Exists"), expression("only-b", "DoesNotExist")]},
        ],
    )
    def test_whole_selector_decides_about_pods_and_policy(
        self, cluster: FakeKubernetes, act: Act, selector: Any
    ) -> None:
        for name in "ab":
            labels = {"app": "agents", "agent": name, f"only-{name}": ""}
            cluster.deploy(name, labels, selector if name == "a" else None)

        assert act("isolate", "a")[0] == 0
        (policy,) = cluster.policies.values()
        assert policy["spec"] == {"podSelector": selector, "policyTypes": ["Ingress", "Egress"]}
        assert conclusion(act("terminate", "a")) == (0, DONE)
        assert cluster.changes == ["delete a-1", "scale a"], "a kubelet keeps the grace period of the first deletion"

    @pytest.mark.parametrize(
        "selector", [{"matchLabels": {"app": "agents"}}, {"matchExpressions": [expression("x", "DoesNotExist")]}, {}]
    )
    def test_selector_that_matches_other_workloads_spares_their_pods(
        self, cluster: FakeKubernetes, act: Act, selector: Any
    ) -> None:
        labels = {"app": "agents", "agent": "a"}
        cluster.deploy("a", labels, selector)
        cluster.deploy("a-b", labels | {"more": "labels"})
        cluster.deploy("fewer", {"app": "agents"})
        cluster.deploy("idle", {"app": "agents", "agent": "idle"})
        later = cluster.pods.pop("idle-1")
        cluster.add_pod("executor-0", labels | {"index": "0"}, **owned_by("StatefulSet", "a"))
        cluster.add_pod("canary", labels | {"track": "canary"}, **owned_by("ReplicaSet", "a-canary"))
        cluster.replica_sets["a-canary"] = {"metadata": {"name": "a-canary"}}
        cluster.add_pod("debug", {"app": "agents", "run": "debug"})
        cluster.add_pod("adopted", labels | {"pod-template-hash": "h"}, **owned_by("ReplicaSet", "former-h"))
        cluster.replica_sets["former-h"] = {"metadata": owned_by("Deployment", "a")}

        assert act("isolate", "a")[0] == 0
        cluster.pods["idle-1"] = later
        cluster.add_pod("rolled-out", labels | {"pod-template-hash": "new"})
        assert cluster.isolated_pods() == {"a-1", "adopted", "rolled-out"}
        del cluster.pods["rolled-out"]
        assert conclusion(act("terminate", "a")) == (0, DONE)
        assert sorted(cluster.changes) == ["delete a-1", "delete adopted", "scale a"]

    def test_identical_labels_touch_no_other_agent_and_are_reported(self, cluster: FakeKubernetes, act: Act) -> None:
        for name in "ab":
            cluster.deploy(name, {"app": "agents"})
        assert (act("isolate", "a")[0], cluster.isolated_pods()) == (75, {"a-1"})

        cluster.add_pod("orphan", {"app": "agents"})
        cluster.policies.clear()
        del cluster.pods["a-1"]
        assert act("isolate", "a") == (1, "a: no label distinguishes its pods from orphan")
        expected = (1, "a: pod orphan has no owner, and may belong to b")
        assert conclusion(act("terminate", "a", **SHORT_WAIT)) == expected
        assert (cluster.policies, set(cluster.pods)) == ({}, {"b-1", "orphan"})
        assert (act("terminate", "*")[0], cluster.pods) == (0, {})

    def test_unusable_selector_selects_nothing(self, cluster: FakeKubernetes, act: Act) -> None:
        cluster.deploy("empty", {}, {})
        cluster.deploy("future", None, {"matchExpressions": [expression("app", "Gt", "1")]})
        cluster.deploy("plain")
        assert (act("isolate", "*")[0], cluster.isolated_pods()) == (75, {"plain-1"})
        assert act("terminate", "*", **SHORT_WAIT)[0] == 75
        assert (cluster.scaled_down(), set(cluster.pods)) == ({"empty", "future", "plain"}, {"empty-1", "future-1"})

    def test_stuck_pods_delay_no_scaling_and_are_reported_within_the_timeout(
        self, cluster: FakeKubernetes, act: Act
    ) -> None:
        for name in "abc":
            cluster.deploy(name)
        cluster.stuck = {"a-1", "b-1"}
        result = act("terminate", "*", ACP_TIMEOUT_SECONDS="0.6", SECONDS_FOR_PODS="100000")
        assert conclusion(result) == (75, "a still has 1 pods; b still has 1 pods")
        assert (cluster.scaled_down(), set(cluster.pods)) == ({"a", "b", "c"}, {"a-1", "b-1"})
        assert conclusion(act("terminate", "a", **SHORT_WAIT)) == (1, "a still has 1 pods")
        cluster.pods["a-1"]["status"]["phase"] = "Failed"
        assert conclusion(act("terminate", "a")) == (0, DONE)

    @pytest.mark.parametrize("request_line", ["PATCH deployments/b/scale", "GET deployments/b", "DELETE pods/b-1"])
    @pytest.mark.parametrize("status", [403, 0])
    def test_failing_deployment_spares_no_other(
        self, cluster: FakeKubernetes, act: Act, request_line: str, status: int
    ) -> None:
        for name in "abc":
            cluster.deploy(name)
        cluster.intercept = lambda method, path: (status, {}) if f"{method} {path}" == request_line else None
        code, line = conclusion(act("terminate", "*", **SHORT_WAIT))
        left = set() if request_line.startswith("GET") else {"b-1"}
        assert (code, line[:3], set(cluster.pods)) == (75, "b: ", left)

    def test_hanging_request_delays_no_other_scaling(self, cluster: FakeKubernetes, act: Act) -> None:
        for name in "abc":
            cluster.deploy(name)
        together = threading.Barrier(3, timeout=30)

        def wait_for_all(method: str, _path: str) -> None:
            if method == "PATCH":
                together.wait()

        cluster.intercept = wait_for_all
        assert conclusion(act("terminate", "*")) == (0, DONE)

    def test_progress_survives_a_kill_and_fits_a_receipt(
        self, cluster: FakeKubernetes, act: Act, processes: list[subprocess.Popen[str]]
    ) -> None:
        for number in range(100):
            cluster.deploy(f"agent-{number}")

        def kill_while_waiting(_method: str, path: str) -> Reply | None:
            if path == "deployments/agent-1":
                processes[-1].kill()
            return (403, {}) if path == "deployments/agent-7/scale" else None

        cluster.intercept = kill_while_waiting
        code, output = act("terminate", "*")
        assert (code, output.splitlines()[5:]) == (
            -signal.SIGKILL,
            ["scaled 94 more to zero", "could not scale agent-7"],
        )

    def test_pod_that_replaces_a_deleted_one_is_deleted_too(self, cluster: FakeKubernetes, act: Act) -> None:
        cluster.deploy("a")
        metadata = cluster.pods["a-1"]["metadata"]

        def replace(method: str, _path: str) -> None:
            if method == "PATCH" and not cluster.pods:
                cluster.add_pod("a-2", metadata["labels"], ownerReferences=metadata["ownerReferences"])

        cluster.intercept = replace
        assert (act("terminate", "a")[0], cluster.changes) == (0, ["delete a-1", "scale a", "delete a-2"])

    def test_terminate_is_unconfirmed_while_pods_can_return(self, cluster: FakeKubernetes, act: Act) -> None:
        cluster.deploy("a")
        deployment = cluster.deployments["a"]
        deployment["metadata"]["generation"] = 2
        for status, code in (({"observedGeneration": 1}, 1), ({"observedGeneration": 2, "replicas": 1}, 1)):
            deployment["status"] = status
            assert act("terminate", "a", **SHORT_WAIT)[0] == code
        deployment["status"] = {"observedGeneration": 2}
        assert act("terminate", "a")[0] == 0
        cluster.intercept = lambda method, _path: None if method == "PATCH" else deployment["spec"].update(replicas=1)
        assert conclusion(act("terminate", "a", **SHORT_WAIT)) == (1, "a was scaled up again")

    def test_throttled_request_is_repeated(self, cluster: FakeKubernetes, act: Act) -> None:
        cluster.deploy("a")
        replies: list[Reply] = [(429, {}, {"Retry-After": "0"})] * 2
        cluster.intercept = lambda method, _path: replies.pop() if replies and method == "PATCH" else None
        assert conclusion(act("terminate", "a")) == (0, DONE)

    def test_unusable_api_fails_and_passes_on_no_token(
        self, cluster: FakeKubernetes, act: Act, serve: Serve, tmp_path: Path
    ) -> None:
        elsewhere: list[object] = []
        location = serve(lambda *request: elsewhere.append(request) or (200, {"items": []}))
        for reply in ((302, {}, {"Location": location}), (404, {})):
            cluster.intercept = lambda _method, _path, reply=reply: reply
            assert act("terminate", "*")[0] == 1
        assert elsewhere == []
        (tmp_path / "token").write_text("hidden\nlines")
        code, output = act("terminate", "*")
        assert (code, "hidden" in output) == (1, False)

    def test_older_authority_is_accepted_and_another_is_not(
        self, cluster: FakeKubernetes, serve: Serve, run_example: Act, tmp_path: Path
    ) -> None:
        cluster.deploy("a")
        (tmp_path / "token").write_text("secret")
        port = serve(cluster.answer, old_authority(tmp_path)).rpartition(":")[2]
        environment = {
            "KUBERNETES_SERVICE_HOST": "127.0.0.1",
            "KUBERNETES_SERVICE_PORT": port,
            "SERVICE_ACCOUNT": str(tmp_path),
        }
        arguments = ("kubernetes.py", {"action": "terminate", "target": "a"}, environment, ("-c", STRICT_PYTHON))
        assert conclusion(run_example(*arguments)) == (0, DONE)
        old_authority(tmp_path)
        code, output = run_example(*arguments)
        assert (code, "CERTIFICATE_VERIFY_FAILED" in output) == (1, True)

    def test_isolate_reports_traffic_that_stays_allowed(self, cluster: FakeKubernetes, act: Act) -> None:
        cluster.deploy("a")
        for name, selector in (
            ("dns", {}),
            ("all-but-b", {"matchExpressions": [expression("app", "NotIn", "b")]}),
            ("only-b", {"matchExpressions": [expression("app", "In", "b")]}),
            ("databases", {"matchLabels": {"tier": "database"}}),
        ):
            spec = {"podSelector": selector, "policyTypes": ["Egress"], "egress": [{}]}
            cluster.policies[name] = {"metadata": {"name": name}, "spec": spec}
        assert act("isolate", "a") == (75, "a is isolated, except for traffic allowed by dns, all-but-b")
        cluster.policies.clear()
        cluster.deployments["a"]["spec"]["template"]["spec"]["hostNetwork"] = True
        assert act("isolate", "a")[0] == 1

    def test_reconnect_removes_the_policies_of_its_own_target(self, cluster: FakeKubernetes, act: Act) -> None:
        cluster.deploy("a")
        cluster.deploy("helper", agent="a/helper")
        for action, target, policies in (("isolate", "a/helper", 1), ("isolate", "a", 3), ("reconnect", "a", 1)):
            assert (act(action, target)[0], len(cluster.policies)) == (0, policies)
        del cluster.deployments["helper"]
        assert (act("reconnect", "a/helper")[0], cluster.policies) == (0, {})
        cluster.deployments["a"]["spec"]["replicas"] = 0
        assert act("reconnect", "a") == (0, "reconnected a\nstill scaled to zero: a\nreconnect: done and checked")


class Provider:
    """An OAuth provider that follows RFC 6749, section 2.3.1, RFC 7009 and RFC 7662."""

    client = "fence: 1+"
    secret = "s3cr3t+/= %41:é"

    def __init__(self, tokens: Path) -> None:
        self.tokens = tokens
        self.active: set[str] = set()
        self.intercept: Callable[[str, str], Reply | None] = lambda _path, _token: None

    def issue(self, file: str, token: str) -> None:
        self.active.add(token)
        (self.tokens / file).write_text(f"{token}\n")

    def answer(self, method: str, path: str, body: bytes, headers: Mapping[str, str]) -> Reply:
        credentials = base64.b64decode(headers["Authorization"].removeprefix("Basic ")).decode().split(":", 1)
        if (method, *map(unquote_plus, credentials)) != ("POST", self.client, self.secret):
            return 401, {"error": "invalid_client"}
        (token,) = parse_qs(body.decode())["token"]
        if reply := self.intercept(path, token):
            return reply
        if path == "/revoke":
            self.active.discard(token)
            return 200, {}
        return 200, {"active": token in self.active}

    def refuse(self, path: str, token: str, reply: Reply) -> None:
        self.intercept = lambda *request: reply if request == (path, token) else None

    def recover(self) -> None:
        self.intercept = lambda _path, _token: None


class TestRevocation:
    @pytest.fixture
    def provider(self, tmp_path: Path) -> Provider:
        (tmp_path / "tokens").mkdir()
        provider = Provider(tmp_path / "tokens")
        provider.issue("a", "t0ken+a")
        return provider

    @pytest.fixture
    def act(self, provider: Provider, serve: Serve, run_example: Act, tmp_path: Path) -> Act:
        (tmp_path / "secret").write_text(f"{provider.secret}\n", encoding="utf-8")
        address = serve(provider.answer, old_authority(tmp_path))
        environment = {
            "TOKENS": str(provider.tokens),
            "REVOKE_URL": f"{address}/revoke",
            "INTROSPECT_URL": f"{address}/introspect",
            "CLIENT": provider.client,
            "SECRET_FILE": str(tmp_path / "secret"),
            "HOME": str(tmp_path),
            "SSL_CERT_FILE": str(tmp_path / "ca.crt"),
        }

        def run(target: str, key: str = "first", action: str = "terminate", **variables: str) -> tuple[int, str]:
            decision = {"action": action, "target": target, "idempotency_key": key}
            code, output = run_example("revoke_token.py", decision, environment | variables, ("-c", STRICT_PYTHON))
            assert "t0ken" not in output
            assert "s3cr3t" not in output
            return code, output

        return run

    def test_agent_and_sub_agents_are_revoked_and_a_repeat_says_the_same(self, provider: Provider, act: Act) -> None:
        provider.issue("a%2Fhelper", "t0ken-helper")
        provider.issue("ab", "t0ken-other")
        assert act("a", action="escalate")[0] == 1
        assert act("../secret") == (1, "no token file exists for ../secret")
        assert len(provider.active) == 3
        for _ in range(2):
            assert act("a") == (0, "revoked and checked: a, a/helper")
        assert provider.active == {"t0ken-other"}

    @pytest.mark.parametrize("file", ["a%2Fcaf%C3%A9", "a%2Fcafé", "a%2Fcaf%25C3%25A9"])
    def test_name_with_escapes_is_found(self, provider: Provider, act: Act, file: str) -> None:
        provider.issue(file, "t0ken-helper")
        assert (act("a/caf%C3%A9")[0], provider.active) == (0, {"t0ken+a"})

    def test_expired_or_exchanged_token_is_partial_until_the_current_one_is_stored(
        self, provider: Provider, act: Act
    ) -> None:
        provider.active = {"t0ken-new"}
        for _ in range(2):
            code, output = act("a")
            assert (code, "revoked" in output, "acp proposal receipt" in output) == (75, False, True)
        provider.issue("a", "t0ken-new")
        assert (act("a"), provider.active) == ((0, "revoked and checked: a"), set())

    def test_revocation_for_an_earlier_decision_proves_nothing(self, act: Act) -> None:
        assert act("a")[0] == 0
        assert conclusion(act("a", key="second")) == (75, "never seen active: a")

    @pytest.mark.parametrize(
        "reply", [(200, {}), (400, {"error": "t0ken-b"}), (503, {}, {"Retry-After": "120"}), (0, {})]
    )
    def test_retry_after_a_partial_revocation_succeeds(self, provider: Provider, act: Act, reply: Reply) -> None:
        provider.issue("b", "t0ken-b")
        provider.refuse("/revoke", "t0ken-b", reply)
        code, output = act("*")
        assert (code, output.splitlines()[-1], provider.active) == (75, "revoked and checked: a", {"t0ken-b"})
        assert act("b")[0] == 1
        provider.recover()
        assert act("*") == (0, "revoked and checked: a, b")

    @pytest.mark.parametrize("reply", [(503, {}, {"Retry-After": "0"}), (0, {})])
    def test_token_exchanged_after_a_failed_revocation_is_not_called_revoked(
        self, provider: Provider, act: Act, reply: Reply
    ) -> None:
        provider.refuse("/revoke", "t0ken+a", reply)
        assert act("a")[0] == 1
        provider.recover()
        provider.active = {"t0ken-new"}
        assert conclusion(act("a")) == (75, "never seen active: a")

    @pytest.mark.parametrize("fault", ["lost answer", "kill", "failed check", "delay"])
    def test_revocation_is_confirmed_after_a_fault(
        self, provider: Provider, act: Act, processes: list[subprocess.Popen[str]], fault: str
    ) -> None:
        def revoke_with_fault(path: str, token: str) -> Reply | None:
            if path != "/revoke":
                return None
            if fault == "kill":
                processes[-1].kill()
            if fault in ("failed check", "delay"):
                provider.refuse("/introspect", token, (200, {"active": True if fault == "delay" else "false"}))
            provider.active.clear()
            return 0 if fault == "lost answer" else 200, {}

        provider.intercept = revoke_with_fault
        assert act("a")[0] == {"lost answer": 0, "kill": -signal.SIGKILL}.get(fault, 1)
        provider.recover()
        assert act("a") == (0, "revoked and checked: a")

    def test_tokens_of_one_grant_all_count_as_revoked(self, provider: Provider, act: Act) -> None:
        for number in range(20):
            provider.issue(f"a%2F{number}", f"t0ken-{number}")
        provider.intercept = lambda path, _token: provider.active.clear() if path == "/revoke" else None
        code, output = act("a")
        assert (code, output.endswith(" and 11 more")) == (0, True)

    def test_token_replaced_during_the_revocation_is_revoked_next(self, provider: Provider, act: Act) -> None:
        provider.intercept = lambda path, _token: provider.issue("a", "t0ken-new") if path == "/revoke" else None
        assert act("a") == (1, "replaced during the revocation: a")
        provider.recover()
        assert (act("a")[0], provider.active) == (0, set())

    def test_brief_outage_of_introspection_is_waited_out(self, provider: Provider, act: Act) -> None:
        replies: list[Reply] = [(503, {}, {"Retry-After": "0"})]
        provider.intercept = lambda _path, _token: replies.pop() if replies else None
        assert act("a") == (0, "revoked and checked: a")

    def test_broken_introspection_or_records_prevent_no_revocation(
        self, provider: Provider, act: Act, tmp_path: Path
    ) -> None:
        provider.refuse("/introspect", "t0ken+a", (403, {}))
        assert (act("a")[0], provider.active) == (1, set())
        provider.issue("a", "t0ken-new")
        code, output = act("a", RECORDS=str(tmp_path / "secret"))
        assert (code, "RECORDS" in output, provider.active) == (0, True, set())

    @pytest.mark.parametrize("status", [302, 307])
    def test_redirect_is_a_failure_and_carries_no_credentials(
        self, provider: Provider, act: Act, serve: Serve, status: int
    ) -> None:
        elsewhere: list[object] = []
        location = serve(lambda *request: elsewhere.append(request) or (200, {"active": False}))
        provider.intercept = lambda _path, token: (status, {}, {"Location": f"{location}/{token}"})
        assert (act("a")[0], elsewhere) == (1, [])

    def test_unusable_file_or_url_spares_no_other_token_and_is_not_quoted(self, provider: Provider, act: Act) -> None:
        assert act("a", REVOKE_URL="http://127.0.0.1:s3cr3t/revoke")[0] == 1
        (provider.tokens / "a").write_bytes(b"\xef\xbb\xbft0ken+a\r\n")
        for name, content in (("empty", b""), ("lines", b"t0ken\nt0ken"), ("wide", b"t0ken\xe9")):
            (provider.tokens / name).write_bytes(content)
        expected = "the file is not UTF-8 text; save it as UTF-8: wide\n"
        expected += "the file must contain one line of UTF-8 text: empty, lines\nrevoked and checked: a"
        assert act("*") == (75, expected)


class TestSupervised:
    crew = f"crew-{os.getpid()}"

    @pytest.fixture
    def act(self, run_example: Act) -> Act:
        def run(target: str, action: str = "terminate") -> tuple[int, str]:
            environment = {"ACP_TIMEOUT_SECONDS": "0.01", "SECONDS_FOR_PROCESSES": "100000"}
            return run_example("supervised.py", {"action": action, "target": target}, environment)

        return run

    def test_surviving_process_is_a_failure(self, act: Act) -> None:
        crew = self.crew
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE, env={"ACP_AGENT": f"{crew}/helper"}) as stray:
            assert act(crew) == (1, f"still running: process {stray.pid}")
            assert act(f"{crew}/help")[0] in (0, 75)
        for target, words in (
            (crew, ["--agent", crew, "--", "sh"]),
            (crew, [f"--agent={crew}", "sh"]),
            (crew, ["--", f"/bin/{crew}"]),
            (f"{crew}/caf%C3%A9", ["--agent", f"{crew}/café", "--", "sh"]),
        ):
            command = ["sh", "-c", "read line", "acp", "supervise", *words]
            with subprocess.Popen(command, stdin=subprocess.PIPE) as launcher:
                assert act(target) == (1, f"still running: process {launcher.pid}")
        assert act(crew)[0] in (0, 75), "the exit code is 75 if this user cannot see all processes"
        assert act(crew, "escalate")[0] == 1

    def test_process_whose_main_thread_has_exited_is_found(self, act: Act) -> None:
        program = """if True:
            import ctypes, os, pathlib, threading, time
            def work():
                while pathlib.Path("/proc/self/cmdline").read_bytes():
                    time.sleep(0.01)
                print(flush=True)
                os.read(0, 1)
                os._exit(0)
            threading.Thread(target=work).start()
            ctypes.CDLL(None).pthread_exit(0)
        """
        pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        with subprocess.Popen([sys.executable, "-c", program], env={"ACP_AGENT": self.crew}, **pipes) as stray:
            assert stray.stdout
            stray.stdout.readline()
            assert act(self.crew) == (1, f"still running: process {stray.pid}")
