"""Detects that Kubernetes has updated the ConfigMap or Secret volumes from which a node reads its policy.

Each file in such a volume is a link through `..data`, which is a link to the current version's directory. The kubelet
first redirects `..data`, and then adds and removes the files' links. In between, a new policy file is invisible, and
its agents would fall to a default file that may be laxer.

An edit of an ordinary file is no signal to reload, because the node cannot know whether the operator has finished.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

from replication.node.setup.config import NodeConfig

_CURRENT: Final = "..data"


def mounted_versions(node_dir: Path, config: NodeConfig) -> frozenset[Path] | None:
    """Return the current version's directory for each Kubernetes volume with the node's settings or policy.

    Returns:
        An empty set if the node uses no such volume, or None while an update is incomplete.
    """
    paths = [node_dir / name for name in (config.settings_file, config.policy.file) if name]
    versions = set[Path]()
    for volume in {*paths, *(path.parent for path in paths)}:
        try:
            version = volume / (volume / _CURRENT).readlink()
        except OSError:
            continue
        if not _is_complete(volume, version):
            return None
        versions.add(version)
    return frozenset(versions)


def _is_complete(volume: Path, version: Path) -> bool:
    try:
        links = {path.name for path in volume.iterdir() if path.is_symlink() and not path.name.startswith("..")}
        return links == {path.name for path in version.iterdir()}
    except OSError:  # The kubelet has already deleted this version.
        return False
