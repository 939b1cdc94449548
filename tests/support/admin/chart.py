"""Render the Helm chart without a Kubernetes cluster."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import yaml
from tests.support.environment import program

CHART = Path(__file__).parents[3] / "deploy" / "helm" / "agent-consensus"
OLDEST_KUBERNETES = "1.31"

Manifest = dict[str, Any]

TRIAL: Manifest = {"mode": "trial"}
ISSUER: Manifest = {"mode": "issuer", "issuer": {"founders": ["a", "b", "c", "d"]}}
VOTER: Manifest = {"mode": "voter", "voter": {"tokenSecret": "join", "address": "a.example.com:443"}}


class RejectedValuesError(Exception):
    """Helm refused to render the chart."""


def render(values: Manifest, release: str = "acp", kinds: Sequence[str] = ()) -> dict[str, Manifest]:
    """Return the objects of a release in the namespace `security`, by KIND/NAME. The cluster has further `kinds`."""
    options = ["--namespace=security", f"--kube-version={OLDEST_KUBERNETES}.0", "--values=-"]
    options += [f"--api-versions={kind}" for kind in kinds]
    result = subprocess.run(
        [program("helm"), "template", release, str(CHART), *options],
        input=json.dumps(values),
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    if result.returncode:
        raise RejectedValuesError(result.stderr)
    objects = [item for item in yaml.load_all(result.stdout, yaml.CSafeLoader) if item]
    by_name = {f"{item['kind']}/{item['metadata']['name']}": item for item in objects}
    assert len(by_name) == len(objects)
    return by_name


def extra_volume(name: str) -> Manifest:
    """Return the values that mount an empty volume at /NAME."""
    return {
        "extraVolumes": [{"name": name, "emptyDir": {}}],
        "extraVolumeMounts": [{"name": name, "mountPath": f"/{name}"}],
    }


def pods(objects: dict[str, Manifest]) -> dict[str, Manifest]:
    """Return the pods and pod templates of a release, by the name of their object."""
    return {
        item["metadata"]["name"]: item["spec"].get("template", item)
        for item in objects.values()
        if item["kind"] in ("Pod", "StatefulSet", "Deployment")
    }


def containers(pod: Manifest) -> dict[str, Manifest]:
    """Return all containers of a pod, by name."""
    return {item["name"]: item for item in (*pod["spec"].get("initContainers", ()), *pod["spec"]["containers"])}
