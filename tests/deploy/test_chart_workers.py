"""The monitor workers that the Helm chart renders. tests/engines/test_workers.py installs them."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from typing import NoReturn

import pytest
from tests.support.chart import ISSUER, TRIAL, VOTER, Manifest, RejectedValuesError, containers, pods, render

from replication.node.config import parse_config


@pytest.fixture(scope="module", autouse=True)
def helm(not_run: Callable[[str], NoReturn]) -> None:
    if shutil.which("helm") is None:
        not_run("the program helm is not installed")


def test_workers_of_each_voter_have_own_credentials_service_and_no_node_volume() -> None:
    objects = render({**TRIAL, "workers": {"replicas": 2}})
    workers = {name: pod for name, pod in pods(objects).items() if name.startswith("acp-workers-")}
    assert len({value for name in workers for value in objects[f"Secret/{name}"]["data"].values()}) == 4 * 3
    for name, pod in workers.items():
        voter = name.replace("workers", "node")
        selector = objects[f"Service/{name}"]["spec"]["selector"].items()
        assert [other for other in workers if selector <= workers[other]["metadata"]["labels"].items()] == [name]
        volumes = pod["spec"]["volumes"]
        assert [volume["secret"]["secretName"] for volume in volumes if "secret" in volume] == [name]
        assert not any("persistentVolumeClaim" in volume for volume in volumes)
        [rule] = objects[f"NetworkPolicy/{name}"]["spec"]["ingress"]
        assert rule["from"] == [{"podSelector": {"matchLabels": {"statefulset.kubernetes.io/pod-name": voter}}}]
        settings = objects["ConfigMap/acp-node"]["data"][f"{voter}.toml"]
        http = parse_config(f'id = "a"\nlisten = "0.0.0.0:7001"\n{settings}', "the ConfigMap").policy.http
        assert http is not None
        assert http.url.startswith(f"https://{name}.security.")
        assert http.pinned_certificate is not None


def test_workers_with_existing_secret_use_node_settings_and_render_no_secret() -> None:
    settings = {"policy": {"kind": "monitor", "file": "m.toml"}, "permits": {"timeout_seconds": 40}}
    node = {"settings": settings, "files": {"m.toml": ""}}
    objects = render({**VOTER, "node": node, "workers": {"replicas": 1, "existingSecret": "own"}})
    assert not any(name.startswith("Secret/") for name in objects)
    arguments = containers(pods(objects)["acp-workers-1"])["workers"]["args"]
    assert {"--file=/config/m.toml", "--policy-timeout=40"} <= set(arguments)


@pytest.mark.parametrize(
    "values",
    [
        {**ISSUER, "workers": {"replicas": 1}},
        {**TRIAL, "workers": {"replicas": 1, "existingSecret": "shared"}},
        {**VOTER, "workers": {"resources": {"limits": {"cpu": 1}}}},
        {**VOTER, "workers": {"replicas": 1}, "node": {"settings": {"policy": {"kind": "manual"}}}},
    ],
)
def test_workers_with_values_that_cannot_take_effect_are_rejected(values: Manifest) -> None:
    with pytest.raises(RejectedValuesError, match="workers"):
        render(values)
