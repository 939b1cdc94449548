"""A trial release with monitor workers and a client pod, for the workers' tests and their benchmark."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import Any, Final

from tests.engines.lab import Kubernetes

INDEXES: Final = (1, 2, 3, 4)
CLIENT_DIR: Final = "/var/lib/acp/client"
ROLLOUT_SECONDS: Final = 900


@dataclass(frozen=True)
class Release:
    """The release `acp` in a namespace, from the chart in `checkout` on the workstation."""

    kubernetes: Kubernetes
    namespace: str
    checkout: str
    image: str

    @property
    def python(self) -> str:
        """The command that runs Python in the client pod."""
        return f"kubectl exec -i --namespace {self.namespace} client -- python"

    def kubectl(self, arguments: str, stdin: str = "") -> str:
        return self.kubernetes.kubectl(
            f"--namespace {self.namespace} {arguments}", stdin=stdin, timeout=ROLLOUT_SECONDS
        )

    def get(self, arguments: str) -> Any:
        return json.loads(self.kubectl(f"get {arguments} --output json"))

    def apply(self, values: dict[str, Any]) -> None:
        """Install or upgrade the release, and wait until it is ready."""
        repository, _, tag = self.image.rpartition(":")
        common = {"mode": "trial", "image": {"repository": repository, "tag": tag}}
        self.kubernetes.workstation.run(
            f"helm upgrade --install acp deploy/helm/agent-consensus --namespace {self.namespace} --values -"
            f" --wait --timeout {ROLLOUT_SECONDS}s",
            stdin=json.dumps(common | values),
            cwd=self.checkout,
            timeout=ROLLOUT_SECONDS + 60,
        )

    def workers(self, index: int | None = None) -> list[str]:
        """Return the worker pods of one voter or of all voters, including those that are terminating."""
        selector = "app.kubernetes.io/component=workers"
        if index is not None:
            selector += f",agent-consensus/node=acp-node-{index}"
        return [pod["metadata"]["name"] for pod in self.get(f"pods --selector {selector}")["items"]]

    def cpu_seconds(self, name: str) -> float:
        """Return the CPU time of a pod so far. Reading its cgroup from the Kubernetes node costs the pod nothing."""
        pod = self.get(f"pod {name}")
        [node] = [node for node in self.kubernetes.nodes if node.name == pod["spec"]["nodeName"]]
        cgroup = node.output(f"find /sys/fs/cgroup/cpuacct/ -type d -name pod{pod['metadata']['uid']}")
        return int(node.read(f"{cgroup}/cpuacct.usage")) / 1e9

    def start_client(self) -> None:
        """Start the pod `client`, which has an enforcer's directory with a fresh status list."""
        token = self.kubectl("exec acp-issuer-0 -- acp admin issuer token enforcer client --agent agent-7")
        self.kubectl("create secret generic client --from-file=token=/dev/stdin", stdin=token)
        container = {
            "name": "client",
            "image": self.image,
            "command": [
                "sh",
                "-ec",
                "acp join --wait --token-file /token/token --dir $ACP_DIR; exec acp sidecar --metrics 0.0.0.0:9101",
            ],
            "env": [{"name": "ACP_DIR", "value": CLIENT_DIR}],
            "readinessProbe": {"httpGet": {"path": "/healthz", "port": 9101}, "periodSeconds": 2},
            "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
            "volumeMounts": [{"name": "token", "mountPath": "/token"}],
        }
        spec = {
            "containers": [container],
            "securityContext": {"runAsNonRoot": True, "fsGroup": 10001, "seccompProfile": {"type": "RuntimeDefault"}},
            "volumes": [{"name": "token", "secret": {"secretName": "client", "defaultMode": 0o440}}],
        }
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "client"}, "spec": spec}
        self.kubernetes.apply(json.dumps(pod), self.namespace)
        self.kubectl("wait pod/client --for condition=Ready --timeout 300s")
