"""Validate the Compose, Kubernetes, systemd and container files in deploy/, using their own tools where available."""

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


def test_kubernetes_base_builds_with_kustomize(not_run: Callable[[str], NoReturn]) -> None:
    if shutil.which("kubectl") is None:
        not_run("the program kubectl is not installed")
    result = tool("kubectl", "kustomize", str(DEPLOY / "kubernetes"))
    assert result.returncode == 0, result.stderr
    objects = [item for item in yaml.safe_load_all(result.stdout) if item]
    assert {item["metadata"].get("namespace", item["metadata"]["name"]) for item in objects} == {"agent-consensus"}


def test_kubernetes_manifests_match_api_schemas(
    manifests: dict[str, dict[str, Any]], not_run: Callable[[str], NoReturn]
) -> None:
    """Validate against the oldest Kubernetes release that deploy/docs/operate/containers.md supports."""
    try:
        import kubernetes_validate  # type: ignore[import-untyped]  # The package has no type hints.
    except ImportError:
        not_run("kubernetes-validate is not installed")
    for manifest in (*manifests.values(), yaml.safe_load(NOTIFY.read_text(encoding="utf-8"))):
        kubernetes_validate.validate(manifest, "1.31", strict=True)
    wrong = {**manifests["Service"], "spec": {"clusterIP": 7}}
    with pytest.raises(kubernetes_validate.ValidationError):
        kubernetes_validate.validate(wrong, "1.31", strict=True)


def test_kubernetes_manifests_use_consistent_names_and_selectors(manifests: dict[str, dict[str, Any]]) -> None:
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
    assert not any("secret" in volume for volume in pod["volumes"]), "each pod must generate its own keys"


def test_kubernetes_pods_have_restricted_security_context(manifests: dict[str, dict[str, Any]]) -> None:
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


def test_network_policy_opens_exactly_the_container_ports(manifests: dict[str, dict[str, Any]]) -> None:
    pod = manifests["StatefulSet"]["spec"]["template"]["spec"]
    [container] = pod["containers"]
    ports = {port["name"]: port["containerPort"] for port in container["ports"]}
    ingress = manifests["NetworkPolicy"]["spec"]["ingress"]
    opened = {port["port"]: rule["from"] for rule in ingress for port in rule["ports"]}
    assert set(opened) == set(ports.values())
    assert {port["targetPort"]: port["port"] for port in manifests["Service"]["spec"]["ports"]} == ports
    for item in (container, *pod["initContainers"]):
        environment = {variable["name"]: variable.get("value") for variable in item["env"]}
        assert environment["ACP_METRICS"] == f"0.0.0.0:{ports['metrics']}"
        assert environment["ADDRESS"].endswith(f":{ports['grpc']}")
    # The metrics port has no authentication, so only Prometheus in its own namespace may reach it.
    assert all("namespaceSelector" in source and "podSelector" in source for source in opened[ports["metrics"]])


def test_liveness_and_startup_probes_do_not_require_quorum(manifests: dict[str, dict[str, Any]]) -> None:
    [container] = manifests["StatefulSet"]["spec"]["template"]["spec"]["containers"]
    for probe in ("livenessProbe", "startupProbe"):
        assert container[probe]["exec"]["command"] == ["acp", "node", "health"]
    assert container["readinessProbe"]["exec"]["command"][-2:] == ["--service", "ready"]


def test_compose_services_are_read_only_and_drop_capabilities() -> None:
    content = yaml.safe_load(COMPOSE.read_text(encoding="utf-8"))
    nodes = [name for name in content["services"] if name.startswith("node-")]
    for service in content["services"].values():
        assert service["read_only"] is True
        assert service["cap_drop"] == ["ALL"]
        assert service["security_opt"] == ["no-new-privileges:true"]
        assert {mount.split(":")[0] for mount in service["volumes"]} <= set(content["volumes"])
        assert set(service.get("depends_on", ())) <= set(content["services"])
    assert content["services"]["bootstrap"]["environment"]["NODES"].split() == nodes


def test_compose_services_share_no_keys_or_writable_volumes() -> None:
    """Check each volume's mounts. The `prepare` service is exempt, because it exits before any key exists."""
    services = yaml.safe_load(COMPOSE.read_text(encoding="utf-8"))["services"]
    del services["prepare"]
    mounts = [
        (volume.split(":")[0], name, not volume.endswith(":ro"))
        for name, service in services.items()
        for volume in service["volumes"]
    ]
    writers = {
        volume: [name for mounted, name, writes in mounts if mounted == volume and writes] for volume, *_ in mounts
    }
    assert all(len(names) == 1 for names in writers.values()), writers
    for owner in ("node-1", "node-2", "node-3", "node-4", "ca"):
        assert len([name for volume, name, _ in mounts if volume == owner]) == 1, (
            "a volume with private keys must have only one user"
        )


def test_compose_file_passes_docker_compose_validation(not_run: Callable[[str], NoReturn]) -> None:
    programs = [["docker", "compose"], ["docker-compose"]]  # The plugin and the standalone program.
    compose = next((argv for argv in programs if shutil.which(argv[0]) and not tool(*argv, "version").returncode), None)
    if compose is None:
        not_run("docker compose is not installed")
    result = tool(*compose, "-f", str(COMPOSE), "config", "--quiet")
    assert result.returncode == 0, result.stderr


def test_dockerfile_pins_dependencies_and_runs_as_non_root() -> None:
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


def test_dockerfile_uninstalls_development_tools() -> None:
    """Check that the image removes every development tool that the lock file installs."""
    text = (DEPLOY / "container" / "Dockerfile").read_text(encoding="utf-8")
    dropped = re.search(r"pip uninstall --yes (.*)", re.sub(r"\\\n\s*", "", text))
    assert dropped is not None
    project = tomllib.loads((DEPLOY.parent / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    tools = {re.split("[=<>]", name)[0] for name in project["optional-dependencies"]["dev"]}
    tools -= {"markdown-it-py", "jsonschema"}  # rich and mcp need them at run time.
    tools |= {re.split("[=<>]", name)[0] for name in project["optional-dependencies"]["models"]}
    assert tools <= {word.rstrip(";") for word in dropped[1].split()}


@pytest.mark.parametrize("script", ["node.sh", "bootstrap.sh"])
def test_container_script_has_valid_shell_syntax(script: str) -> None:
    result = tool("sh", "-n", str(DEPLOY / "container" / script))
    assert result.returncode == 0, result.stderr


@pytest.mark.parametrize("name", sorted(unit.name for unit in DEPLOY.glob("systemd/*.service")))
def test_systemd_unit_passes_verification_and_security_analysis(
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
    result = tool("systemd-analyze", "verify", str(unit))
    assert (result.returncode, result.stderr) == (0, "")
    result = tool("systemd-analyze", "security", "--offline=yes", "--threshold=15", str(unit))
    assert result.returncode == 0, result.stdout[-200:]


def test_executor_unit_cannot_read_voter_signing_key() -> None:
    """Check that an executor and a node on the same host share neither a user nor a directory."""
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


def test_operator_guides_create_users_and_directories_for_systemd_units() -> None:
    guides = "".join(page.read_text(encoding="utf-8") for page in DEPLOY.glob("docs/operate/*.md"))
    created = " ".join(re.findall(r"^ *(?:for user in|useradd|install) (.*)", guides, re.M)).replace(";", "").split()
    for unit in DEPLOY.glob("systemd/*.service"):
        text = unit.read_text(encoding="utf-8")
        assert {*re.findall(r"^User=(.*)", text, re.M), *re.findall(r"/etc/acp|/var/backups/acp", text)} <= {*created}


@pytest.mark.parametrize("name", ["acp-notify@.service", "acp-publish@.service"])
def test_auxiliary_unit_cannot_reach_signing_key_or_local_socket_or_edit_pins(name: str) -> None:
    text = (DEPLOY / "systemd" / name).read_text(encoding="utf-8")
    assert "\nTemporaryFileSystem=/var/lib/acp:ro\n" in text
    assert not re.search(r"^(ReadWritePaths|BindPaths)=", text, re.M)
    visible = " ".join(re.findall(r"^BindReadOnlyPaths=(.*)", text, re.M)).replace("/var/lib/acp/%i/", "").split()
    assert set(visible) <= {"config.toml", "genesis.json", "tls", "notify.toml"}


def test_notifier_pod_can_reach_nodes_but_mounts_no_node_volume(manifests: dict[str, dict[str, Any]]) -> None:
    pod = yaml.safe_load(NOTIFY.read_text(encoding="utf-8"))["spec"]["template"]
    allowed = manifests["NetworkPolicy"]["spec"]["ingress"][0]["from"]
    assert any(source["podSelector"]["matchLabels"].items() <= pod["metadata"]["labels"].items() for source in allowed)
    assert {volume["name"] for volume in pod["spec"]["volumes"]} == {"node-dir", "tmp", "secret"}


def test_systemd_units_do_not_restart_after_permanent_errors() -> None:
    text = (DEPLOY / "systemd" / "acp-node@.service").read_text(encoding="utf-8")
    assert "RestartPreventExitStatus=8 9\n" in text
    assert "ExecReload=/bin/kill -HUP $MAINPID\n" in text
    text = (DEPLOY / "systemd" / "acp-executor@.service").read_text(encoding="utf-8")
    assert "RestartPreventExitStatus=2 8\n" in text
