"""What deploy/ says, read as the tools read it: compose, Kubernetes, systemd, container."""

from __future__ import annotations

import re
import shutil
import subprocess
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn

import pytest
import yaml

DEPLOY = Path(__file__).parents[2] / "deploy"
COMPOSE = DEPLOY / "compose" / "compose.yaml"
NOTIFY = DEPLOY / "kubernetes" / "notify.yaml"
TOOL_SECONDS = 60


def tool(*command: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, capture_output=True, text=True, timeout=TOOL_SECONDS, check=False)


@pytest.fixture(scope="module")
def manifests() -> dict[str, dict[str, Any]]:
    """The Kubernetes objects of the base, by kind."""
    directory = DEPLOY / "kubernetes"
    base = yaml.safe_load((directory / "kustomization.yaml").read_text(encoding="utf-8"))
    others = {directory / "kustomization.yaml", NOTIFY}
    assert {directory / name for name in base["resources"]} | others == {*directory.iterdir()}
    objects = [yaml.safe_load((directory / name).read_text(encoding="utf-8")) for name in base["resources"]]
    return {item["kind"]: item for item in objects}


def test_kustomize_takes_the_base(not_run: Callable[[str], NoReturn]) -> None:
    if shutil.which("kubectl") is None:
        not_run("the program kubectl is not installed")
    done = tool("kubectl", "kustomize", str(DEPLOY / "kubernetes"))
    assert done.returncode == 0, done.stderr
    objects = [item for item in yaml.safe_load_all(done.stdout) if item]
    assert {item["metadata"].get("namespace", item["metadata"]["name"]) for item in objects} == {"agent-consensus"}


def test_the_base_follows_the_schemas_of_kubernetes(
    manifests: dict[str, dict[str, Any]], not_run: Callable[[str], NoReturn]
) -> None:
    """Of the oldest release that deploy/README.md names."""
    try:
        import kubernetes_validate  # type: ignore[import-untyped]  # it has no types
    except ImportError:
        not_run("kubernetes-validate is not installed")
    for manifest in (*manifests.values(), yaml.safe_load(NOTIFY.read_text(encoding="utf-8"))):
        kubernetes_validate.validate(manifest, "1.31", strict=True)
    wrong = {**manifests["Service"], "spec": {"clusterIP": 7}}
    with pytest.raises(kubernetes_validate.ValidationError):
        kubernetes_validate.validate(wrong, "1.31", strict=True)


def test_parts_of_the_base_belong_together(manifests: dict[str, dict[str, Any]]) -> None:
    assert set(manifests) == {"Namespace", "Service", "StatefulSet", "PodDisruptionBudget", "NetworkPolicy"}
    spec = manifests["StatefulSet"]["spec"]
    labels = spec["template"]["metadata"]["labels"]
    assert spec["serviceName"] == manifests["Service"]["metadata"]["name"]
    assert (spec["replicas"], spec["ordinals"], spec["podManagementPolicy"]) == (4, {"start": 1}, "Parallel")
    for selector in (
        spec["selector"]["matchLabels"],
        manifests["Service"]["spec"]["selector"],
        manifests["PodDisruptionBudget"]["spec"]["selector"]["matchLabels"],
        manifests["NetworkPolicy"]["spec"]["podSelector"]["matchLabels"],
    ):
        assert selector == labels
    assert manifests["Service"]["spec"]["clusterIP"] == "None"
    assert manifests["Service"]["spec"]["publishNotReadyAddresses"] is True
    assert manifests["PodDisruptionBudget"]["spec"]["maxUnavailable"] == 1
    pod = spec["template"]["spec"]
    volumes = {item["name"] for item in (*pod["volumes"], *spec["volumeClaimTemplates"]) if "name" in item}
    volumes |= {item["metadata"]["name"] for item in spec["volumeClaimTemplates"]}
    for container in (*pod["containers"], *pod["initContainers"]):
        assert {mount["name"] for mount in container["volumeMounts"]} <= volumes
    assert not any("secret" in volume for volume in pod["volumes"]), "keys are made where they are used"


def test_pods_are_confined(manifests: dict[str, dict[str, Any]]) -> None:
    pod = manifests["StatefulSet"]["spec"]["template"]["spec"]
    assert pod["automountServiceAccountToken"] is False
    assert pod["securityContext"]["runAsNonRoot"] is True
    assert pod["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
    for container in (*pod["containers"], *pod["initContainers"]):
        assert container["securityContext"] == {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
        }
    policy = manifests["NetworkPolicy"]["spec"]
    assert policy["policyTypes"] == ["Ingress", "Egress"]
    assert all(rule["from"] for rule in policy["ingress"])
    assert all(rule["to"] for rule in policy["egress"])


def test_each_port_of_a_pod_is_open_to_those_who_need_it(manifests: dict[str, dict[str, Any]]) -> None:
    pod = manifests["StatefulSet"]["spec"]["template"]["spec"]
    [container] = pod["containers"]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    ingress = manifests["NetworkPolicy"]["spec"]["ingress"]
    opened = {port["port"]: rule["from"] for rule in ingress for port in rule["ports"]}
    assert set(opened) == set(ports.values())
    assert {port["targetPort"]: port["port"] for port in manifests["Service"]["spec"]["ports"]} == ports
    for item in (container, *pod["initContainers"]):
        told = {each["name"]: each.get("value") for each in item["env"]}
        assert told["ACP_METRICS"] == f"0.0.0.0:{ports['metrics']}"
        assert told["ADDRESS"].endswith(f":{ports['grpc']}")
    # Plain HTTP: nobody but Prometheus, in a namespace of its own.
    assert all("namespaceSelector" in source and "podSelector" in source for source in opened[ports["metrics"]])


def test_no_probe_that_kills_asks_for_a_quorum(manifests: dict[str, dict[str, Any]]) -> None:
    [container] = manifests["StatefulSet"]["spec"]["template"]["spec"]["containers"]
    for probe in ("livenessProbe", "startupProbe"):
        assert container[probe]["exec"]["command"] == ["acp", "node", "health"]
    assert container["readinessProbe"]["exec"]["command"][-2:] == ["--service", "ready"]


def test_services_of_compose_are_confined() -> None:
    content = yaml.safe_load(COMPOSE.read_text(encoding="utf-8"))
    nodes = [name for name in content["services"] if name.startswith("node-")]
    for service in content["services"].values():
        assert service["read_only"] is True
        assert service["cap_drop"] == ["ALL"]
        assert service["security_opt"] == ["no-new-privileges:true"]
        assert {mount.split(":")[0] for mount in service["volumes"]} <= set(content["volumes"])
        assert set(service.get("depends_on", ())) <= set(content["services"])
    assert content["services"]["founder"]["environment"]["NODES"].split() == nodes


def test_in_compose_only_its_owner_reads_a_key_or_speaks_for_a_node() -> None:
    """By who may write to each volume, and who sees it at all. `prepare` has ended before keys exist."""
    services = yaml.safe_load(COMPOSE.read_text(encoding="utf-8"))["services"]
    del services["prepare"]
    mounts = [
        (volume.split(":")[0], name, not volume.endswith(":ro"))
        for name, service in services.items()
        for volume in service["volumes"]
    ]
    writers = {volume: [name for each, name, writes in mounts if each == volume and writes] for volume, *_ in mounts}
    assert all(len(names) == 1 for names in writers.values()), writers
    for owner in ("node-1", "node-2", "node-3", "node-4", "authority"):
        assert len([name for volume, name, _ in mounts if volume == owner]) == 1, "keys are in there"


def test_compose_takes_the_file(not_run: Callable[[str], NoReturn]) -> None:
    programs = [["docker", "compose"], ["docker-compose"]]  # as a plug-in, and by itself
    compose = next((it for it in programs if shutil.which(it[0]) and not tool(*it, "version").returncode), None)
    if compose is None:
        not_run("docker compose is not installed")
    done = tool(*compose, "-f", str(COMPOSE), "config", "--quiet")
    assert done.returncode == 0, done.stderr


def test_the_image_is_pinned_and_runs_as_nobody() -> None:
    text = (DEPLOY / "container" / "Dockerfile").read_text(encoding="utf-8")
    steps = re.sub(r"\\\n\s*", "", text).splitlines()
    assert sum(step.startswith("FROM ") for step in steps) == 2
    assert any("--require-hashes" in step for step in steps)
    assert [step for step in steps if step.startswith("USER ")] == ["USER 10001:10001"]
    assert any(step.startswith("HEALTHCHECK ") for step in steps)
    root = DEPLOY.parent
    for step in steps:
        if step.startswith("COPY ") and "--from" not in step:
            assert all((root / source).exists() for source in step.split()[1:-1]), step


def test_the_image_has_no_tools_of_developers() -> None:
    """The lock has them too, so the image has to drop each."""
    text = (DEPLOY / "container" / "Dockerfile").read_text(encoding="utf-8")
    dropped = re.search(r"pip uninstall --yes (.*)", re.sub(r"\\\n\s*", "", text))
    assert dropped is not None
    project = tomllib.loads((DEPLOY.parent / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    tools = {re.split("[=<>]", name)[0] for name in project["optional-dependencies"]["dev"]}
    tools.remove("pyyaml")  # which notices need as well
    assert tools <= set(dropped[1].split())


@pytest.mark.parametrize("script", ["node.sh", "found.sh"])
def test_scripts_are_shell(script: str) -> None:
    done = tool("sh", "-n", str(DEPLOY / "container" / script))
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("name", sorted(unit.name for unit in DEPLOY.glob("systemd/*.service")))
def test_systemd_takes_the_unit_and_finds_it_confined(
    name: str, tmp_path: Path, not_run: Callable[[str], NoReturn]
) -> None:
    if shutil.which("systemd-analyze") is None:
        not_run("the program systemd-analyze is not installed")
    unit = tmp_path / name
    text = (DEPLOY / "systemd" / name).read_text(encoding="utf-8")
    program = tmp_path / "acp"
    program.write_text("#!/bin/sh\n", encoding="utf-8")
    program.chmod(0o755)
    unit.write_text(text.replace("/opt/acp/bin/acp", str(program)), encoding="utf-8")
    done = tool("systemd-analyze", "verify", str(unit))
    assert (done.returncode, done.stderr) == (0, "")
    done = tool("systemd-analyze", "security", "--offline=yes", "--threshold=15", str(unit))
    assert done.returncode == 0, done.stdout[-200:]


def test_what_carries_decisions_out_cannot_read_the_key_of_a_voter() -> None:
    """On one host: neither as the same user, nor in the same directory."""
    node, executor = (
        dict(re.findall(r"^(\w+)=(.*)$", (DEPLOY / "systemd" / name).read_text(encoding="utf-8"), re.M))
        for name in ("acp-node@.service", "acp-executor@.service")
    )
    for setting in ("User", "Group", "StateDirectory", "WorkingDirectory", "ReadWritePaths"):
        assert node[setting] != executor[setting]
    assert executor["InaccessiblePaths"] == f"-{node['WorkingDirectory']}"
    for unit in (node, executor):
        assert (unit["StateDirectoryMode"], unit["UMask"]) == ("0700", "0077")
        assert f"--node-dir {unit['WorkingDirectory']}/%i" in unit["ExecStart"]


def test_the_handbook_makes_the_users_and_directories_that_units_need() -> None:
    handbook = (DEPLOY / "README.md").read_text(encoding="utf-8")
    made = " ".join(re.findall(r"^ *(?:for user in|useradd|install) (.*)", handbook, re.M)).replace(";", "").split()
    for unit in DEPLOY.glob("systemd/*.service"):
        text = unit.read_text(encoding="utf-8")
        assert {*re.findall(r"^User=(.*)", text, re.M), *re.findall(r"/etc/acp|/var/backups/acp", text)} <= {*made}


def test_who_speaks_with_the_internet_cannot_read_the_key_of_a_voter() -> None:
    text = (DEPLOY / "systemd" / "acp-notify@.service").read_text(encoding="utf-8")
    assert "InaccessiblePaths=-/var/lib/acp/%i/data -/var/lib/acp/%i/keys\n" in text


def test_who_notifies_reaches_the_nodes_and_nothing_of_theirs(manifests: dict[str, dict[str, Any]]) -> None:
    pod = yaml.safe_load(NOTIFY.read_text(encoding="utf-8"))["spec"]["template"]
    allowed = manifests["NetworkPolicy"]["spec"]["ingress"][0]["from"]
    assert any(source["podSelector"]["matchLabels"].items() <= pod["metadata"]["labels"].items() for source in allowed)
    assert {volume["name"] for volume in pod["spec"]["volumes"]} == {"node-dir", "tmp", "secret"}


def test_the_unit_leaves_alone_what_only_a_approver_can_put_right() -> None:
    text = (DEPLOY / "systemd" / "acp-node@.service").read_text(encoding="utf-8")
    assert "RestartPreventExitStatus=8 9\n" in text
    assert "ExecReload=/bin/kill -HUP $MAINPID\n" in text
    text = (DEPLOY / "systemd" / "acp-executor@.service").read_text(encoding="utf-8")
    assert "RestartPreventExitStatus=2 8\n" in text
