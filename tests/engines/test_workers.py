"""Add monitor workers to a trial release as deploy/docs/operate/kubernetes.md describes. The tests run in order."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import pytest
from tests.engines.lab import Guide, Kubernetes, PermitProbe, wait_until
from tests.engines.workers_release import CLIENT_DIR, INDEXES, Release

# Without this rule, the monitor could send the probe's calls to review.
MONITOR = """
[[rule]]
when = 'action == "permit" && evidence.tool == "read_file"'
vote = "approve"
reason = "agents may read files"
"""

VALUES: dict[str, Any] = {
    "node": {
        "settings": {"policy": {"kind": "monitor", "file": "monitor.toml"}},
        "files": {"monitor.toml": MONITOR},
    },
    "backup": {"enabled": False},
    "console": {"enabled": False},
    "publisher": {"enabled": False},
}

EVALUATE = """
import http.client, pathlib, ssl, sys
connection = http.client.HTTPSConnection(sys.argv[1], 8443, context=ssl._create_unverified_context())
token = pathlib.Path("/run/acp/workers/token").read_text()
connection.request("POST", "/v1/evaluate", b"{}", {"Authorization": f"Bearer {token}"})
print(connection.getresponse().status)
"""


@pytest.fixture(scope="module")
def release(kubernetes: Kubernetes, image: str, checkout: str, namespace: Callable[..., str]) -> Release:
    release = Release(kubernetes, namespace("workers"), checkout, image)
    release.apply(VALUES)
    release.start_client()
    return release


def probe_of(release: Release) -> PermitProbe:
    return PermitProbe(release.kubernetes.workstation, release.python, CLIENT_DIR)


def credentials_and_voters(release: Release) -> list[object]:
    secrets = release.get("secrets --selector app.kubernetes.io/component=workers")["items"]
    voters = release.get("pods --selector app.kubernetes.io/component=node")["items"]
    assert len(secrets) == len(voters) == len(INDEXES)
    return [*(secret["data"] for secret in secrets), *(pod["metadata"]["uid"] for pod in voters)]


def test_guide_adds_workers_without_refusing_a_permit(release: Release) -> None:
    hosts = {"On your workstation": [release.kubernetes.workstation]}
    environment = {"KUBECONFIG": release.kubernetes.credentials(release.namespace)}
    guide = Guide("operate/kubernetes.md", hosts, cwd=release.checkout, env=environment)
    with probe_of(release) as probe:
        steps = guide.run("Scale policy evaluation", timeout=600)
        probe.wait_for_grants(5)
    assert probe.refusals == []
    assert len(steps.find_all(r"^acp-workers-\d +2/2 ")) == len(INDEXES)
    assert len(steps.find_all(r"^node-\d .* http\b")) == len(INDEXES)


def test_worker_deletion_and_scaling_keep_credentials_voters_and_permits(release: Release) -> None:
    before = credentials_and_voters(release)
    with probe_of(release) as probe:
        release.kubectl(f"delete pods {' '.join(release.workers(index)[0] for index in INDEXES)}")
        probe.wait_for_grants(3)
        release.apply({**VALUES, "workers": {"replicas": 1}})
        wait_until(lambda: len(release.workers()) == len(INDEXES), "each voter has one worker")
        probe.wait_for_grants(3)
    assert probe.refusals == []
    assert credentials_and_voters(release) == before


def test_voter_has_only_the_token_of_its_own_workers(release: Release) -> None:
    files = release.kubectl("exec acp-node-1 -- find /run/acp -type f").split()
    assert sorted(files) == ["/run/acp/workers/tls.crt", "/run/acp/workers/token"]
    statuses = [release.kubectl(f"exec -i acp-node-1 -- python - acp-workers-{index}", EVALUATE) for index in (1, 2)]
    assert list(map(int, statuses)) == [400, 401], "only its own workers get as far as reading the request"


def test_voter_whose_service_leads_to_other_workers_rejects_their_key(release: Release) -> None:
    patch = json.dumps({"spec": {"selector": {"agent-consensus/node": "acp-node-2"}}})
    with probe_of(release) as probe:
        release.kubectl(f"patch service acp-workers-1 --patch '{patch}'")
        wait_until(lambda: "pinned_keys" in release.kubectl("logs acp-node-1"), "node-1 rejects the other workers' key")
        probe.wait_for_grants(3)
    assert probe.refusals == []
