"""The lab's own behavior. The other engine tests prove nothing unless it holds."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest
from tests.engines.lab import CommandError, Guide, Host, Kubernetes, wait_until

GUIDE = """
# Example

## Create a token

```sh title="On the first host"
mkdir work && cd work
PREFIX=secret  # A comment is not a command.
```

```sh title="On the first host"
echo "Token: $PREFIX-${PWD##*/}" \\
    | cat
```

## Join

```sh title="On every host"
echo "$(hostname) joined with TOKEN"
```

## Fail

```sh title="On the first host"
false | cat
touch /root/continued
```
"""

CLAIM = """
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: data}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
"""


def start_pod(kubernetes: Kubernetes, namespace: str, image: str) -> None:
    """Start a pod that mounts the claim at /data."""
    container = {
        "name": "main",
        "image": image,
        "command": ["sleep", "infinity"],
        "securityContext": {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}},
        "volumeMounts": [{"name": "data", "mountPath": "/data"}],
    }
    spec = {
        "containers": [container],
        "securityContext": {"runAsNonRoot": True, "fsGroup": 10001, "seccompProfile": {"type": "RuntimeDefault"}},
        "terminationGracePeriodSeconds": 1,
        "volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}],
    }
    kubernetes.apply(CLAIM, namespace)
    kubernetes.apply(
        json.dumps({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "pod"}, "spec": spec}), namespace
    )
    kubernetes.kubectl(f"wait --namespace {namespace} --for condition=Ready pod/pod --timeout 110s")


@pytest.fixture(scope="module")
def hosts(boot: Callable[..., Host]) -> list[Host]:
    return [boot("lab-first", ["first.lab.example.com"]), boot("lab-second")]


@pytest.fixture
def guide(hosts: list[Host], tmp_path: Path) -> Guide:
    page = tmp_path / "guide.md"
    page.write_text(GUIDE, encoding="utf-8")
    return Guide(page, {"On the first host": hosts[:1], "On every host": hosts})


def test_guide_with_a_printed_token_carries_it_to_other_hosts(guide: Guide) -> None:
    token = guide.run("Create a token").find(r"Token: (\S+)")
    joined = guide.run("Join", replace={"TOKEN": token})

    assert joined.output == "lab-first joined with secret-work\nlab-second joined with secret-work\n"
    assert guide.commands == 6
    assert guide.unused() == ["Fail"]


def test_guide_with_a_failing_command_stops_there(guide: Guide, hosts: list[Host]) -> None:
    with pytest.raises(CommandError):
        guide.run("Fail")
    assert not hosts[0].succeeds("test -e /root/continued")


def test_guide_with_an_unknown_heading_title_or_placeholder_fails(guide: Guide) -> None:
    with pytest.raises(LookupError):
        guide.run("Leave")
    with pytest.raises(LookupError):
        guide.run("Join", hosts={"On every host": []})
    with pytest.raises(LookupError):
        guide.run("Join", replace={"PASSWORD": "example"})


def test_host_after_a_reboot_keeps_its_disk_and_after_a_loss_does_not(boot: Callable[..., Host]) -> None:
    host = boot("lab-lost")
    host.write("/var/lib/example", "data")
    host.reboot()
    assert host.read("/var/lib/example") == "data"

    replacement = boot("lab-lost")
    assert replacement.address == host.address
    assert not replacement.succeeds("test -e /var/lib/example")


def test_host_reaches_other_hosts_but_no_other_network(hosts: list[Host]) -> None:
    hosts[0].run("systemctl start nginx")
    assert hosts[1].succeeds("curl --fail --max-time 30 http://first.lab.example.com/")
    assert "unreachable" in hosts[1].run("echo >/dev/tcp/192.0.2.1/80", check=False).stderr


def test_host_cannot_change_a_kernel_setting(hosts: list[Host], docker: Host) -> None:
    for host in (hosts[0], docker):
        assert not host.succeeds('setting=/proc/sys/vm/swappiness; value=$(cat $setting); echo "$value" >$setting')


def test_volume_outlives_its_pod_but_not_its_claim(
    kubernetes: Kubernetes, image: str, namespace: Callable[..., str]
) -> None:
    name = namespace("lab-volumes")
    start_pod(kubernetes, name, image)
    kubernetes.kubectl(f"exec --namespace {name} pod -- touch /data/file")
    volume = kubernetes.get(f"--namespace {name} pvc/data")["spec"]["volumeName"]

    kubernetes.kubectl(f"delete --namespace {name} pod/pod")
    start_pod(kubernetes, name, image)
    assert kubernetes.kubectl(f"exec --namespace {name} pod -- ls /data") == "file\n"

    kubernetes.kubectl(f"delete --namespace {name} pod/pod pvc/data")
    start_pod(kubernetes, name, image)
    assert kubernetes.kubectl(f"exec --namespace {name} pod -- ls /data") == ""
    wait_until(lambda: not kubernetes.control.succeeds(f"test -e /share/volumes/{volume}"), "the old data is gone")


def test_pod_resolves_services_and_lab_hosts_but_cannot_call_a_kubelet(
    kubernetes: Kubernetes, image: str, namespace: Callable[..., str], hosts: list[Host]
) -> None:
    name = namespace("lab-network")
    start_pod(kubernetes, name, image)
    hosts[0].run("systemctl start nginx")

    def status(url: str) -> str:
        program = f"""
import ssl, urllib.request
try:
    print(urllib.request.urlopen({url!r}, timeout=30, context=ssl._create_unverified_context()).status)
except urllib.error.HTTPError as error:
    print(error.code)
"""
        return kubernetes.kubectl(f"exec --namespace {name} --stdin pod -- python", stdin=program).strip()

    assert status("https://kubernetes.default.svc/livez") == "200"
    assert status("http://first.lab.example.com/") == "200"
    assert status("https://kube-1:10250/pods") == "401"


def test_credentials_of_one_namespace_have_no_access_to_another(
    kubernetes: Kubernetes, namespace: Callable[..., str]
) -> None:
    environment = {"KUBECONFIG": kubernetes.credentials(namespace("lab-access"))}

    def is_allowed(request: str) -> bool:
        return kubernetes.workstation.succeeds(f"kubectl auth can-i {request}", env=environment)

    assert is_allowed("create pods --subresource exec")
    assert not is_allowed("create pods --subresource exec --namespace default")
    assert not is_allowed("get secrets --all-namespaces")
