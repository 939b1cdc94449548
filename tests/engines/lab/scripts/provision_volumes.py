"""Provision a directory for each claim of the lab's storage class, and delete it when the claim is gone.

Usage: provision_volumes.py KUBECONFIG

Each volume is tied to the node that the scheduler chose for its first pod, as a local disk is. No directory is ever
reused, so the data of a deleted claim is really lost.
"""

from __future__ import annotations

import base64
import json
import shutil
import ssl
import sys
import time
import traceback
from pathlib import Path
from typing import Any
from urllib.request import Request, urlopen

VOLUMES = Path("/share/volumes")
STORAGE_CLASS = "lab"
ACCESS_MODES = {"ReadWriteOnce", "ReadWriteOncePod"}


class Api:
    """The core API of Kubernetes."""

    def __init__(self, kubeconfig: Any) -> None:
        cluster = kubeconfig["clusters"][0]["cluster"]
        token = kubeconfig["users"][0]["user"]["token"]
        self._server = cluster["server"]
        self._headers = {"Authorization": f"Bearer {token}", "Content-Type": "application/json"}
        self._tls = ssl.create_default_context(cadata=base64.b64decode(cluster["certificate-authority-data"]).decode())

    def call(self, method: str, path: str, body: object = None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        request = Request(f"{self._server}/api/v1/{path}", data, self._headers, method=method)
        with urlopen(request, context=self._tls, timeout=30) as response:
            return json.load(response)


def volume_for(claim: Any, name: str, node: str) -> Any:
    """Return the PersistentVolume that is reserved for a claim."""
    on_node = {"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}
    spec = {
        "accessModes": claim["spec"]["accessModes"],
        "capacity": claim["spec"]["resources"]["requests"],
        "claimRef": {key: claim["metadata"][key] for key in ("name", "namespace", "uid")},
        "local": {"path": str(VOLUMES / name)},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
        "storageClassName": STORAGE_CLASS,
    }
    return {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec}


def reconcile(api: Api) -> None:
    volumes = {volume["metadata"]["name"]: volume for volume in api.call("GET", "persistentvolumes")["items"]}
    for claim in api.call("GET", "persistentvolumeclaims")["items"]:
        name = f"pvc-{claim['metadata']['uid']}"
        node = claim["metadata"].get("annotations", {}).get("volume.kubernetes.io/selected-node")
        is_ours = claim["spec"].get("storageClassName") == STORAGE_CLASS
        if is_ours and node and name not in volumes and ACCESS_MODES.issuperset(claim["spec"]["accessModes"]):
            (VOLUMES / name).mkdir(parents=True, exist_ok=True)
            api.call("POST", "persistentvolumes", volume_for(claim, name, node))
    for name, volume in volumes.items():
        if volume["spec"].get("storageClassName") == STORAGE_CLASS and volume["status"]["phase"] == "Released":
            shutil.rmtree(VOLUMES / name, ignore_errors=True)
            api.call("DELETE", f"persistentvolumes/{name}")


def main() -> None:
    api = Api(json.loads(Path(sys.argv[1]).read_text(encoding="utf-8")))
    while True:
        try:
            reconcile(api)
        except OSError:
            traceback.print_exc()
        time.sleep(1)


if __name__ == "__main__":
    main()
