"""Loads the genesis file and the epochs that the user trusts, which are all that a command needs to verify offline."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from replication.cli.common.discovery import suggest_directory
from replication.errors import CallerError

if TYPE_CHECKING:
    from replication.protocol.schema.genesis import Genesis
    from replication.protocol.verify.epochs import EpochChain


def load_trusted_genesis(genesis: Path | None, directory: Path | None) -> Genesis:
    """Load the genesis file given by --genesis, or else the genesis file in --dir.

    Raises:
        CallerError: Neither option was given.
    """
    from replication.protocol.verify.genesis_file import load_genesis

    if genesis is None and directory is None:
        raise CallerError(
            f"Verification requires a trusted genesis file. Specify --genesis FILE or --dir DIR.{suggest_directory()}"
        )
    return load_genesis(genesis or Path(directory or ".") / "genesis.json")


def load_trusted_epochs(genesis: Path | None, directory: Path | None) -> EpochChain:
    """Load the genesis file like `load_trusted_genesis`, with the epochs that are stored beside it and in --dir."""
    from replication.protocol.verify.epochs import EpochChain
    from replication.protocol.verify.genesis_file import load_epochs, load_genesis

    trusted = load_trusted_genesis(genesis, directory)
    known = EpochChain(trusted)
    for home in filter(None, (genesis and genesis.parent, directory)):
        own = home / "genesis.json"
        # The directory can belong to another cluster, such as the successor of the one in --genesis.
        if not own.exists() or load_genesis(own).cluster == trusted.cluster:
            known.learn(load_epochs(home, trusted))
    return known


def trusted_epoch(epoch: str, directory: Path | None, genesis: Genesis) -> str:
    """Return the value of --epoch, or else the newest epoch that is stored in the directory."""
    from replication.protocol.verify.genesis_file import load_epochs

    return epoch or ("" if directory is None else load_epochs(directory, genesis).pins[-1])
