"""Tests of how a policy worker divides the memory that the node grants it."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from replication.policy import worker_main
from replication.policy.file.policy import FilePolicy

MIB = 2**20


@pytest.mark.parametrize(("granted_mib", "cache_mib"), [(80, 10), (200, 124)])
def test_worker_gives_the_caches_only_a_part_of_its_spare_memory(
    granted_mib: int, cache_mib: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker_main, "resident_bytes", lambda: 40 * MIB)
    policy = Mock(FilePolicy)
    worker_main._limit_memory(policy, worker_main.PolicySource("p.toml", {}, 5, [], {}, granted_mib * MIB))
    policy.limit_caches.assert_called_once_with(cache_mib * MIB)
