"""The objects that the Helm chart renders. tests/engines installs them, and tests/system checks invalid values."""

from __future__ import annotations

import dataclasses
import json
import re
import typing
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn

import pytest
import yaml
from tests.support.admin.chart import (
    CHART,
    ISSUER,
    OLDEST_KUBERNETES,
    TRIAL,
    VOTER,
    Manifest,
    RejectedValuesError,
    containers,
    extra_volume,
    pods,
    render,
)

from replication import __version__
from replication.node.setup.config import NodeConfig, PermitSettings, parse_config, read_settings
from replication.node.storage.volume import MIB, Volume
from replication.protocol.schema.voting_rules import ClusterRules

pytestmark = pytest.mark.external

Releases = dict[str, dict[str, Manifest]]

AGENTS = {"namespaceSelector": {"matchLabels": {"team": "agents"}}}
SETTINGS = {
    "policy": {"kind": "file", "vote_on_governance": True},
    "archive_dir": "/archives/a&b",
    "permits": {"max_log_mib": 16_000_000},
    "pinned_keys": {"alice.laptop": "a" * 64},
}
POOL = {"matchExpressions": [{"key": "pool", "operator": "Exists"}]}
AFFINITY = {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [POOL]}}}
INTAKE = {"configSecret": "rules", "tlsSecret": "alerts-tls"}
ALERTMANAGER = {"namespaceSelector": {"matchLabels": {"team": "monitoring"}}}
ADAPTED: Manifest = {
    **TRIAL,
    "podLabels": {"team": "security"},
    "podAnnotations": {"mesh": "off"},
    "podSecurityContext": {"runAsUser": None, "runAsGroup": None, "fsGroup": None},
    "containerSecurityContext": {"readOnlyRootFilesystem": False},
    "serviceAccount": {"name": "voters", "annotations": {"role": "judge"}},
    "affinity": AFFINITY,
    **extra_volume("shared"),
    "node": {"existingConfigMap": "policies", **extra_volume("node")},
    "issuer": {"serviceAccount": {"create": False, "name": "existing"}, **extra_volume("issuer")},
    "publisher": extra_volume("publisher"),
    "console": {"affinity": {"nodeAffinity": {}}, **extra_volume("console")},
    "notifier": {"configSecret": "notify", **extra_volume("notifier")},
    "intake": {**INTAKE, **extra_volume("intake")},
    "serviceMonitor": {"enabled": True, "labels": {"release": "a"}, "interval": "1m", "scrapeTimeout": "20s"},
    "prometheusRule": {
        "enabled": True,
        "labels": {"release": "b"},
        "disabled": ["AcpQuorumAtRisk"],
        "additionalRuleLabels": {"team": "security"},
    },
}
EVERYTHING: Manifest = {
    "mode": "voter",
    "voter": {**VOTER["voter"], "clusterId": "c" * 64, "service": {"type": "LoadBalancer", "annotations": {"a": "b"}}},
    "image": {"digest": f"sha256:{'0' * 64}", "pullSecrets": ["registry"]},
    "storageClass": "fast",
    "priorityClassName": "high",
    "nodeSelector": {"pool": "security"},
    "tolerations": [{"key": "security", "operator": "Exists"}],
    "podLabels": {"team": "security"},
    "node": {"settings": SETTINGS, "secret": "policy", "env": [{"name": "A", "value": "b"}], "maxUnavailable": 0},
    "backup": {"passphraseSecret": "passphrase"},
    "publisher": {"tokenSecret": "publisher"},
    "console": {"tokenSecret": "console", "origin": "https://votes.example.com", "tlsSecret": "web"},
    "notifier": {"tokenSecret": "notifier", "configSecret": "notify"},
    "intake": {**INTAKE, "tokenSecret": "intake", "service": {"type": "NodePort"}},
    "networkPolicy": {"clients": [AGENTS], "alertSenders": [ALERTMANAGER], "nodeEgress": [{"ports": [{"port": 443}]}]},
}


@pytest.fixture(scope="module")
def releases() -> Releases:
    return {"trial": render(TRIAL), "issuer": render(ISSUER), "voter": render(EVERYTHING)}


@pytest.fixture(scope="module")
def adapted(releases: Releases) -> dict[str, Manifest]:
    return render(ADAPTED)


def secrets_of(pod: Manifest, container: str) -> set[str]:
    """Return the names of the Secrets that a container mounts."""
    mounted = {mount["name"] for mount in containers(pod)[container]["volumeMounts"]}
    volumes = [volume for volume in pod["spec"]["volumes"] if volume["name"] in mounted]
    return {volume["secret"]["secretName"] for volume in volumes if "secret" in volume}


def test_chart_version_equals_package_version() -> None:
    chart = yaml.safe_load((CHART / "Chart.yaml").read_text(encoding="utf-8"))
    assert (chart["version"], chart["appVersion"]) == (__version__, __version__)


def test_values_schema_for_settings_has_exactly_the_node_configuration_keys() -> None:
    def compare(schema: Manifest, table: Any, omitted: set[str]) -> None:
        assert schema["additionalProperties"] is False
        assert set(schema["properties"]) == {field.name for field in dataclasses.fields(table)} - omitted
        for key, hint in typing.get_type_hints(table).items():
            for inner in filter(dataclasses.is_dataclass, (hint, *typing.get_args(hint))):
                if key not in omitted:
                    compare(schema["properties"][key], inner, set())

    schema = json.loads((CHART / "values.schema.json").read_text(encoding="utf-8"))["definitions"]["settings"]
    compare(schema, NodeConfig, {"id", "listen", "join_existing", "settings_file", "monitoring", "status_list"})


def test_chart_objects_match_api_schemas_of_oldest_kubernetes(
    releases: Releases, not_run: Callable[[str], NoReturn]
) -> None:
    try:
        import kubernetes_validate  # type: ignore[import-untyped]  # The package has no type hints.
    except ImportError:
        not_run("kubernetes-validate is not installed")
    for manifest in (releases["trial"] | releases["voter"]).values():
        kubernetes_validate.validate(manifest, OLDEST_KUBERNETES, strict=True)
    with pytest.raises(kubernetes_validate.ValidationError):
        kubernetes_validate.validate({**releases["trial"]["Service/acp-node"], "spec": {"clusterIP": 7}}, "1.31")


def test_chart_pods_are_restricted_and_have_resources_and_no_kubernetes_credentials(releases: Releases) -> None:
    for name, pod in (item for objects in releases.values() for item in pods(objects).items()):
        assert pod["spec"]["automountServiceAccountToken"] is False
        assert pod["spec"]["securityContext"]["runAsNonRoot"] is True
        assert pod["spec"]["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
        projected = {
            volume["name"] for volume in pod["spec"].get("volumes", ()) if "serviceAccountToken" in str(volume)
        }
        for container in containers(pod).values():
            assert container["securityContext"] == {
                "allowPrivilegeEscalation": False,
                "readOnlyRootFilesystem": True,
                "capabilities": {"drop": ["ALL"]},
            }
            assert container["resources"]["requests"].keys() == {"cpu", "memory"}
            assert not any("exec" in value for key, value in container.items() if key.endswith("Probe"))
            has_credentials = any(mount["name"] in projected for mount in container.get("volumeMounts", ()))
            assert has_credentials == ((name, container["name"]) == ("acp-issuer", "prepare"))


def test_trial_containers_see_only_their_own_token_and_volume(releases: Releases) -> None:
    trial = pods(releases["trial"])
    del trial["acp-test"]
    mounted = {
        (name, container): secrets_of(pod, container) for name, pod in trial.items() for container in containers(pod)
    }
    assert {place: secrets for place, secrets in mounted.items() if secrets} == {
        ("acp-issuer", "issuer"): {"acp-discovery"},
        ("acp-node", "join"): {"acp-node-tokens"},
        ("acp-publisher", "join"): {"acp-publisher-token"},
        ("acp-console", "join"): {"acp-console-token"},
    }
    [token] = [mount for mount in containers(trial["acp-node"])["join"]["volumeMounts"] if mount["name"] == "token"]
    assert token["subPathExpr"] == "$(POD)"
    [data] = [mount for mount in containers(trial["acp-issuer"])["issuer"]["volumeMounts"] if mount["name"] == "data"]
    assert data["subPath"] == "issuer", "the volume also has the join tokens"
    assert not any("persistentVolumeClaim" in volume for pod in trial.values() for volume in pod["spec"]["volumes"])


def test_issuer_role_covers_only_secrets_of_its_release(releases: Releases) -> None:
    for mode in ("trial", "issuer"):
        [rule] = releases[mode]["Role/acp-issuer"]["rules"]
        own = {name for name in releases[mode] if name.startswith("Secret/")}
        assert {f"Secret/{name}" for name in rule["resourceNames"]} == own - {"Secret/acp-discovery"}
        assert [subject["name"] for subject in releases[mode]["RoleBinding/acp-issuer"]["subjects"]] == ["acp-issuer"]
        assert rule["verbs"] == ["get", "patch"]
        assert not any("data" in releases[mode][name] for name in own), "Helm's release record must have no secret"


def test_voter_release_has_one_voter_and_no_issuer_or_rbac(releases: Releases) -> None:
    voter = releases["voter"]
    kinds = {"ConfigMap", "Service", "ServiceAccount", "StatefulSet", "PodDisruptionBudget", "NetworkPolicy", "Pod"}
    assert {item["kind"] for item in voter.values()} == kinds
    assert voter["StatefulSet/acp-node"]["spec"]["replicas"] == 1
    assert "--address=a.example.com:443" in containers(pods(voter)["acp-node"])["join"]["args"]
    assert voter["Service/acp-node-1"]["spec"]["ports"] == [{"name": "grpc", "port": 443, "targetPort": "grpc"}]
    assert voter["PodDisruptionBudget/acp-node"]["spec"]["maxUnavailable"] == 0
    assert {pod["spec"]["priorityClassName"] for pod in pods(voter).values()} == {"high"}
    assert set(pods(releases["issuer"])) == {"acp-issuer", "acp-test"}


def test_paused_voter_differs_only_in_the_command_of_its_init_container() -> None:
    running, paused = (pods(render({**VOTER, "node": {"paused": value}}))["acp-node"] for value in (False, True))
    commands = [" ".join(containers(pod)["join"].pop("command")) for pod in (running, paused)]
    assert ["acp join" in command for command in commands] == [True, False]
    assert running == paused


def test_issuer_release_runs_console_and_notifier_with_tokens_that_it_creates() -> None:
    console = {"enabled": True, "origin": "https://votes.example.com", "tlsSecret": "web"}
    objects = render({**ISSUER, "console": console, "notifier": {"configSecret": "notify"}})
    assert set(pods(objects)) == {"acp-issuer", "acp-console", "acp-notifier", "acp-test"}
    for name in ("acp-console", "acp-notifier"):
        assert secrets_of(pods(objects)[name], "join") == {f"{name}-token"}
        assert f"{name}-token" in objects["Role/acp-issuer"]["rules"][0]["resourceNames"]
        assert f"NetworkPolicy/{name}" in objects
    assert "tcp://acp-console.security.svc.cluster.local:443" in containers(pods(objects)["acp-test"])["test"]["args"]


@pytest.mark.parametrize(("values", "replicas"), [({}, 2), ({"replicas": 3}, 3)])
def test_intake_replicas_have_their_own_token_and_queue_and_never_fail_together(
    values: Manifest, replicas: int
) -> None:
    objects = render({**ISSUER, "intake": INTAKE | values})
    spec, pod = objects["StatefulSet/acp-intake"]["spec"], pods(objects)["acp-intake"]
    join, intake = containers(pod).values()
    plan = json.loads(objects["ConfigMap/acp-issuer"]["data"]["plan.json"])
    assert spec["replicas"] == plan["intakes"] == replicas
    assert {"--role=operator", "--token-file=/join/$(POD)"} <= {*join["command"], *join["args"]}
    assert (secrets_of(pod, "join"), secrets_of(pod, "intake")) == ({"acp-intake-token"}, set(INTAKE.values()))
    assert "acp-intake-token" in objects["Role/acp-issuer"]["rules"][0]["resourceNames"]
    [claim] = spec["volumeClaimTemplates"]
    [volume] = [mount["mountPath"] for mount in intake["volumeMounts"] if mount["name"] == claim["metadata"]["name"]]
    assert f"--state={volume}/queue" in intake["command"]
    assert objects["PodDisruptionBudget/acp-intake"]["spec"]["maxUnavailable"] == 1
    [apart] = pod["spec"]["affinity"]["podAntiAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"]
    assert apart["podAffinityTerm"]["labelSelector"] == spec["selector"]
    assert objects["Service/acp-intake"]["spec"]["selector"] == spec["selector"]["matchLabels"]
    assert "from" not in objects["NetworkPolicy/acp-intake"]["spec"]["ingress"][0]


def test_intake_of_voter_release_has_one_replica_and_admits_senders_but_not_agents(releases: Releases) -> None:
    voter = releases["voter"]
    assert voter["StatefulSet/acp-intake"]["spec"]["replicas"] == 1
    assert "--token-file=/join/token" in containers(pods(voter)["acp-intake"])["join"]["args"]
    assert secrets_of(pods(voter)["acp-intake"], "join") == {"intake"}
    assert voter["Service/acp-intake"]["spec"]["ports"] == [{"name": "https", "port": 8095, "targetPort": "https"}]
    sources = voter["NetworkPolicy/acp-intake"]["spec"]["ingress"][0]["from"]
    assert (ALERTMANAGER in sources, AGENTS in sources) == (True, False)


def test_releases_without_intake_values_have_no_intake(releases: Releases) -> None:
    assert [name for name in (*releases["trial"], *releases["issuer"], *render(VOTER)) if "intake" in name] == []


def test_trial_voters_have_stable_addresses_and_update_one_at_a_time(releases: Releases) -> None:
    trial = releases["trial"]
    spec = trial["StatefulSet/acp-node"]["spec"]
    assert (spec["replicas"], spec["podManagementPolicy"]) == (4, "Parallel")
    assert spec["updateStrategy"] == {"type": "RollingUpdate"}
    assert "minReadySeconds" not in spec, "Kubernetes can ignore this field in an update of parallel pods"
    assert trial["PodDisruptionBudget/acp-node"]["spec"]["maxUnavailable"] == 1
    for name in (f"acp-node-{index}" for index in range(1, 5)):
        service = trial[f"Service/{name}"]["spec"]
        assert (service["type"], service["publishNotReadyAddresses"], "clusterIP" in service) == (
            "ClusterIP",
            True,
            False,
        )
        assert service["selector"]["statefulset.kubernetes.io/pod-name"] == name
    node_containers = containers(spec["template"])
    assert "--address=$(POD).security.svc.cluster.local:7001" in node_containers["join"]["args"]
    paths = [
        node_containers["node"][f"{kind}Probe"]["httpGet"]["path"] for kind in ("startup", "liveness", "readiness")
    ]
    assert paths == ["/livez", "/livez", "/readyz"]


def test_node_settings_are_valid_configuration_and_change_the_checksum(releases: Releases) -> None:
    def config_of(mode: str) -> NodeConfig:
        text = releases[mode]["ConfigMap/acp-node"]["data"]["acp-node-1.conf"]
        return parse_config(f'id = "a"\nlisten = "0.0.0.0:7001"\n{text}', "the ConfigMap")

    assert (config_of("trial").policy.kind, config_of("trial").monitoring.listen) == ("file", "0.0.0.0:9101")
    config = config_of("voter")
    assert (config.archive_dir, config.policy.vote_on_governance) == ("/archives/a&b", True)
    assert config.permits.max_log_mib == 16_000_000
    assert config.pinned_keys == SETTINGS["pinned_keys"]
    changed = render({**TRIAL, "node": {"settings": {"log": {"format": "json"}}}})
    assert pods(changed)["acp-node"]["metadata"] != pods(releases["trial"])["acp-node"]["metadata"]
    assert pods(changed)["acp-issuer"] == pods(releases["trial"])["acp-issuer"]


def test_default_volume_fits_the_default_audit_log_archives_and_verdict_log(releases: Releases) -> None:
    claim = releases["trial"]["StatefulSet/acp-node"]["spec"]["volumeClaimTemplates"][0]
    size = int(claim["spec"]["resources"]["requests"]["storage"].removesuffix("Gi")) * 2**30
    archive_bytes = NodeConfig("a", "a:1").archive_mib * MIB
    # A file system keeps some space.
    volume = Volume(size * 95 // 100, 0, 0, ClusterRules().audit_log_mib, archive_bytes)
    assert not volume.shortfall
    assert volume.verdict_limit >= PermitSettings().max_log_mib * MIB


def with_memory(limit: object, settings: Manifest) -> Manifest:
    return {**TRIAL, "node": {"resources": {"limits": {"memory": limit}} if limit else {}, "settings": settings}}


@pytest.mark.parametrize(
    ("limit", "settings", "mib"),
    [(None, {}, 896), ("503Mi", {}, 440), ("1.5G", {}, 1251), (2**31, {}, 1792), ("2Gi", {"memory_mib": 500}, 500)],
)
def test_node_memory_follows_the_limit(tmp_path: Path, limit: object, settings: Manifest, mib: int) -> None:
    file = tmp_path / "settings.toml"
    file.write_text(render(with_memory(limit, settings))["ConfigMap/acp-node"]["data"]["acp-node-1.conf"])
    assert read_settings(file)["memory_mib"] == mib


@pytest.mark.parametrize(
    ("limit", "settings"),
    [("502Mi", {}), ("1024m", {}), ("1Gi", {"memory_mib": 897}), ("1Gi", {"permits": {"workers": 4}})],
)
def test_node_memory_that_cannot_work_is_rejected(limit: str, settings: Manifest) -> None:
    with pytest.raises(RejectedValuesError, match=r"limits\.memory"):
        render(with_memory(limit, settings))


def test_network_policies_cover_each_workload_and_open_exactly_its_ports(releases: Releases) -> None:
    for objects in releases.values():
        for name, pod in pods(objects).items():
            if name != "acp-test":
                policy = objects[f"NetworkPolicy/{name}"]["spec"]
                assert policy["podSelector"]["matchLabels"].items() <= pod["metadata"]["labels"].items()
                sources = {rule["ports"][0]["port"]: rule.get("from") for rule in policy.get("ingress", ())}
                ports = [port for container in containers(pod).values() for port in container.get("ports", ())]
                assert set(sources) == {port["containerPort"] for port in ports}
                assert all(
                    sources[port["containerPort"]]
                    for port in ports
                    if port["name"] in ("metrics", "backup-metrics", "http")
                )
    assert "from" not in releases["trial"]["NetworkPolicy/acp-node"]["spec"]["ingress"][0]
    restricted = releases["voter"]["NetworkPolicy/acp-node"]["spec"]
    assert (restricted["ingress"][0]["from"][0], restricted["policyTypes"]) == (AGENTS, ["Ingress", "Egress"])


def test_guide_for_forged_genesis_file_deletes_volumes_and_token(releases: Releases) -> None:
    guide = (CHART.parents[1] / "docs" / "operate" / "kubernetes.md").read_text(encoding="utf-8")
    advice = guide.partition("If the IDs differ")[2].partition("\n\n")[0]
    assert "(#uninstall)" in advice
    assert "kubectl delete secret acp-token" in advice
    assert "kubectl delete pod,pvc,secret --selector app.kubernetes.io/instance=acp" in guide
    for mode in ("voter", "issuer"):  # Kubernetes copies the labels of a StatefulSet's selector to its claims.
        stateful_sets = [item for item in releases[mode].values() if item["kind"] == "StatefulSet"]
        labels = [item["spec"]["selector"]["matchLabels"] for item in stateful_sets]
        assert {item["app.kubernetes.io/instance"] for item in labels} == {"acp"}


def test_only_trial_trusts_the_issuer_and_voter_release_pins_the_cluster_in_every_pod(releases: Releases) -> None:
    assert "--trust-issuer" in containers(pods(releases["trial"])["acp-node"])["join"]["args"]
    assert "--trust-issuer" not in json.dumps([render(VOTER), releases["voter"]])
    for name in ("node", "publisher", "console", "notifier", "intake"):
        assert f"--cluster-id={'c' * 64}" in containers(pods(releases["voter"])[f"acp-{name}"])["join"]["args"]


def test_backups_are_monitored_without_affecting_readiness(releases: Releases) -> None:
    trial = pods(releases["trial"])
    backup = containers(trial["acp-node"])["backup"]
    assert "--metrics=0.0.0.0:9105" in backup["args"]
    assert not any(key.endswith("Probe") for key in backup)
    assert sum(url.endswith(":9105/healthz") for url in containers(trial["acp-test"])["test"]["args"]) == 4


@pytest.mark.parametrize("component", ["node", "issuer", "publisher", "console", "notifier", "intake", "test"])
def test_platform_values_reach_every_pod_and_container(adapted: dict[str, Manifest], component: str) -> None:
    pod = pods(adapted)[f"acp-{component}"]
    spec = pod["spec"]
    assert (pod["metadata"]["labels"]["team"], pod["metadata"]["annotations"]["mesh"]) == ("security", "off")
    assert spec["serviceAccountName"] == ("existing" if component == "issuer" else "voters")
    assert spec["securityContext"].keys() == {"runAsNonRoot", "fsGroupChangePolicy", "seccompProfile"}
    assert spec["affinity"]["nodeAffinity"] == ({} if component == "console" else AFFINITY["nodeAffinity"])
    assert ("podAntiAffinity" in spec["affinity"]) == (component in ("node", "intake"))
    extra = {"shared", "node", "issuer", "publisher", "console", "notifier", "intake"}
    expected = extra & {"shared", component}
    assert extra & {volume["name"] for volume in spec["volumes"]} == expected
    for container in containers(pod).values():
        assert extra & {mount["name"] for mount in container["volumeMounts"]} == expected
        assert container["securityContext"]["readOnlyRootFilesystem"] is False


def test_existing_objects_are_used_and_not_created(adapted: dict[str, Manifest]) -> None:
    assert adapted["ServiceAccount/voters"]["metadata"]["annotations"] == {"role": "judge"}
    assert [subject["name"] for subject in adapted["RoleBinding/acp-issuer"]["subjects"]] == ["existing"]
    assert {"configMap": {"name": "policies"}} in pods(adapted)["acp-node"]["spec"]["volumes"][0]["projected"][
        "sources"
    ]
    assert not adapted.keys() & {"ServiceAccount/existing", "ConfigMap/policies", "ConfigMap/acp-node-files"}


def test_policy_files_change_only_their_config_map(releases: Releases) -> None:
    changed = render({**TRIAL, "node": {"files": {"a.toml": ""}}})
    assert [name for name in changed if changed[name] != releases["trial"][name]] == ["ConfigMap/acp-node-files"]


def test_prometheus_rule_has_the_projects_alerts(adapted: dict[str, Manifest]) -> None:
    [group] = yaml.load((CHART / "files/alerts.yaml").read_bytes(), yaml.CSafeLoader)["groups"]
    group["rules"] = [rule for rule in group["rules"] if rule.get("alert") != "AcpQuorumAtRisk"]
    for rule in group["rules"]:
        rule.get("labels", {})["team"] = "security"
    rendered = adapted["PrometheusRule/acp-alerts"]
    assert (rendered["spec"]["groups"][0], rendered["metadata"]["labels"]["release"]) == (group, "b")


def test_service_monitor_gives_each_container_the_job_that_the_alerts_select(adapted: dict[str, Manifest]) -> None:
    def matches(selector: Manifest, item: Manifest) -> bool:
        return bool(selector.items() <= item["metadata"]["labels"].items())

    monitor = adapted["ServiceMonitor/acp-metrics"]
    selector = monitor["spec"]["selector"]["matchLabels"]
    services = [item["spec"] for item in adapted.values() if item["kind"] == "Service" and matches(selector, item)]
    jobs = {}
    for endpoint in monitor["spec"]["endpoints"]:
        labels = {rule["targetLabel"]: rule.get("replacement") for rule in endpoint["relabelings"]}
        assert (labels["cluster"], endpoint["interval"], endpoint["scrapeTimeout"]) == ("security/acp", "1m", "20s")
        [service] = [item for item in services if item["ports"][0]["name"] == endpoint["port"]]
        [pod] = [item for item in pods(adapted).values() if matches(service["selector"], item)]
        owners = {port["containerPort"]: item["name"] for item in pod["spec"]["containers"] for port in item["ports"]}
        jobs[labels["job"]] = owners[service["ports"][0]["port"]]
    assert sorted(jobs.values()) == ["backup", "intake", "issuer", "node", "publisher"]
    rules = [rule for rule in adapted["PrometheusRule/acp-alerts"]["spec"]["groups"][0]["rules"] if "alert" in rule]
    assert {rule["alert"]: jobs[job] for rule in rules for job in re.findall('job="(.+?)"', rule["expr"])} == {
        "AcpNoQuorum": "node",
        "AcpNodeDown": "node",
        "AcpInternalErrors": "node",
        "AcpIssuerDown": "issuer",
        "AcpBackupOverdue": "backup",
        "AcpIntakeDown": "intake",
        "AcpStatusListServiceDown": "publisher",
    }
    assert monitor["metadata"]["labels"]["release"] == "a"


def test_example_agent_mounts_the_epochs_like_the_genesis_file() -> None:
    manifests = yaml.safe_load_all((Path(CHART).parents[1] / "examples/kubernetes/agent.yaml").read_text("utf-8"))
    [deployment] = [manifest for manifest in manifests if manifest["kind"] == "Deployment"]
    [agent] = deployment["spec"]["template"]["spec"]["containers"]
    mounts = {mount["mountPath"]: json.dumps(mount) for mount in agent["volumeMounts"]}
    assert mounts["/status/epochs.json"] == mounts["/status/genesis.json"].replace("genesis", "epochs")
