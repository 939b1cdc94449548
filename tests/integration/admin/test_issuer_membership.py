"""The epochs that the issuer hands to a joining host, if it has missed the growth of a one-voter cluster."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest
from tests.support.protocol.ledger_builder import LedgerBuilder, grow, known_epochs, real_key

from replication.admin.errors import IssuerUnavailableError
from replication.admin.issuer.directory import IssuerDirectory
from replication.admin.issuer.membership import MembershipKeeper
from replication.api.client import Endpoint
from replication.protocol.verify.epochs import EpochChain

JOINED = ("x1", "x2", "x3")


@pytest.fixture(autouse=True)
def _no_authority(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("replication.protocol.schema.genesis.check_ca", lambda _pem: None)


def refreshed(directory: Path, monkeypatch: pytest.MonkeyPatch, running: dict[str, LedgerBuilder]) -> list[str]:
    """Return the issuer's epoch pins after it has asked nodes with these logs, of which m1 answers first."""
    keeper = MembershipKeeper(IssuerDirectory(directory), running["m1"].genesis, ())

    @asynccontextmanager
    async def connect(nodes: Sequence[Endpoint]) -> AsyncIterator[object]:
        chain: EpochChain = keeper.epochs.copy()

        async def epoch(node: str, **_: object) -> None:
            if node not in running:
                raise IssuerUnavailableError(f"{node} is down.")
            chain.learn(known_epochs(running[node]))

        voters = [Endpoint("127.0.0.1:1", name) for name in chain.latest.ids]
        yield SimpleNamespace(endpoints=[*voters, *nodes], epoch=epoch, epoch_chain=lambda: chain)

    monkeypatch.setattr(keeper, "_connect", connect)
    monkeypatch.setattr(keeper, "_joined_nodes", lambda: [Endpoint("127.0.0.1:1", name) for name in JOINED])
    asyncio.run(keeper.refresh())
    return keeper.epochs.pins


@pytest.mark.parametrize("puppets", [(), ("x3", "x2", "x1")], ids=["hidden", "forged"])
def test_refresh_with_a_lying_first_voter_learns_the_genuine_growth(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, puppets: tuple[str, ...]
) -> None:
    genuine = grow(LedgerBuilder(1, key=real_key))
    running = {"m1": grow(LedgerBuilder(1, key=real_key), puppets), "x2": genuine}
    assert refreshed(tmp_path, monkeypatch, running) == known_epochs(genuine).pins


def test_refresh_while_the_joined_nodes_are_down_asks_the_only_voter(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    genuine = grow(LedgerBuilder(1, key=real_key))
    assert refreshed(tmp_path, monkeypatch, {"m1": genuine}) == known_epochs(genuine).pins
