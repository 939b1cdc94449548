"""Loads the genesis file that the user trusts, which is all that a command needs to verify offline."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from replication.cli.common.discovery import suggest_directory
from replication.errors import CallerError

if TYPE_CHECKING:
    from replication.protocol.schema.genesis import Genesis


def load_trusted_genesis(genesis: Path | None, directory: Path | None) -> Genesis:
    """Load the genesis file given by --genesis, or else the genesis file in --dir.

    `known_epochs` then reads the epochs that are stored beside that file and in --dir.

    Raises:
        CallerError: Neither option was given.
    """
    from replication.protocol.verify.genesis_file import load_genesis, with_homes

    if genesis is None and directory is None:
        raise CallerError(
            f"Verification requires a trusted genesis file. Specify --genesis FILE or --dir DIR.{suggest_directory()}"
        )
    return with_homes(load_genesis(genesis or Path(directory or ".") / "genesis.json"), directory)
