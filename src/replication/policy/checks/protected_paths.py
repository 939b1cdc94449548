"""Finds the cluster's own directory, which a policy file keeps tool calls away from without any configuration."""

from __future__ import annotations

from pathlib import Path


def cluster_paths(node_dir: Path) -> list[str]:
    """Return the absolute paths of a node directory, or of the cluster directory that contains it.

    The result is empty if `node_dir` is not a node directory, as when a policy is tested offline.
    """
    if not (node_dir / "genesis.json").is_file():
        return []
    spellings = {node_dir.absolute(), node_dir.resolve()}
    return sorted({str(path.parent if (path.parent / "genesis.json").is_file() else path) for path in spellings})
