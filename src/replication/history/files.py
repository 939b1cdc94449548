"""Finds and reads the files that hold parts of the audit log, for the commands that verify it or look up old decisions.

An *export* is the output of `acp audit export`. An *archive* is a compressed export of old blocks, which each node
writes before it deletes them. A command either gets such files as arguments, which `expand` puts in order, or finds the
archives of this host's nodes with `local_archives`.

Signatures do not always prove an old block. Suppose that a cluster grows from one voter to four. It now tolerates one
faulty voter, and if that is the first voter, its key alone can forge the blocks from before the growth. Such an *epoch*
(a period with fixed voters) is called *outgrown*: a later epoch tolerates enough faulty voters to form its quorum.
`confirm_early_blocks` therefore proves its blocks by following the hash chain back from a later block.
"""

from __future__ import annotations

import gzip
import os
import sys
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from io import BufferedReader
from pathlib import Path
from typing import IO, Final, cast

from replication._util.errors import UnreadableFileError
from replication._util.limits import MAX_LINE_BYTES
from replication._util.paths import open_file, real_path
from replication._util.text import text_lines
from replication.errors import CallerError, ReplicationError, VerificationError
from replication.node.storage.archives import Archive, list_archives
from replication.protocol.errors import OutgrownError
from replication.protocol.schema.genesis import Genesis
from replication.protocol.verify.epochs import EpochChain
from replication.protocol.verify.errors import read
from replication.protocol.verify.export import Export, verify_export
from replication.protocol.verify.file_kinds import AUDIT_LOG, require_kind
from replication.protocol.verify.genesis_file import load_genesis

INSTALLED_NODES: Final = Path("/var/lib/acp")
"""The directory that contains the node directories under systemd, and in a container."""

_GZIP_MAGIC: Final = b"\x1f\x8b"


def read_lines(path: Path) -> Iterator[bytes]:
    """Yield the lines of a plain or compressed file, or of stdin for ``-``, in UTF-8 and without blank ones.

    A line longer than `MAX_LINE_BYTES` is yielded in several chunks.

    Raises:
        VerificationError: The compressed data is damaged.
        UnreadableFileError: The file is in an unknown encoding.
    """
    with nullcontext(sys.stdin.buffer) if str(path) == "-" else open_file(path) as file:
        is_compressed = isinstance(file, BufferedReader) and file.peek(2).startswith(_GZIP_MAGIC)
        stream = gzip.GzipFile(fileobj=file) if is_compressed else file
        try:
            try:
                yield from (
                    line for _, line in text_lines(cast("IO[bytes]", stream), MAX_LINE_BYTES + 2, name_of(path))
                )
            except UnreadableFileError:
                while is_compressed and stream.read(MAX_LINE_BYTES):  # The checksum at the end tells if it is damage.
                    pass
                raise
        except (EOFError, gzip.BadGzipFile, zlib.error) as error:
            raise VerificationError(f"the compressed data is damaged ({error})") from error


def name_of(path: Path) -> str:
    """Return what a message calls a file."""
    return "Standard input" if str(path) == "-" else str(path)


@contextmanager
def naming(path: Path) -> Iterator[None]:
    """Add the name of a file to the errors of its verification."""
    try:
        yield
    except UnreadableFileError:  # It has the name.
        raise
    except VerificationError as error:
        is_damaged = path.suffix.lower() == ".gz" and not isinstance(error, OutgrownError)
        advice = ". Replace the file with another voter's archive of the same blocks." if is_damaged else ""
        raise VerificationError(f"{path}: {error}{advice}") from error


def archives_in(directories: Iterable[Path], genesis: Genesis, warn: Callable[[str], None]) -> list[Archive]:
    """Return the archives in archive directories, node directories and cluster directories, oldest first.

    Nodes of other clusters are left out. A directory that cannot be listed causes a warning.
    """
    from replication.node.setup.config import read_config
    from replication.node.setup.directory import NodeDirectory

    places = set[Path]()
    for directory in directories:
        # The directory may hold archives itself, be a node directory, or have node directories inside. Try all three.
        places.add(directory)
        with suppress(OSError):  # The loop over `places` below warns of a directory that cannot be listed.
            nodes_inside = [NodeDirectory(config.parent) for config in directory.glob("*/config.toml")]
            for node in (NodeDirectory(directory), *nodes_inside):
                with suppress(OSError, ReplicationError):  # It is no node directory, or belongs to another user.
                    if load_genesis(node.genesis).cluster == genesis.cluster:
                        places.add(node.archives(read_config(node.config)))
    archives = set[Archive]()
    for place in places:
        try:
            archives.update(list_archives(real_path(place)))
        except OSError as error:
            warn(f"Cannot look for archives in {place}: {error.strerror}. Run the command as its owner.")
    return sorted(archives)


def local_archives(genesis: Genesis, *selected: Path | None, warn: Callable[[str], None]) -> list[Archive]:
    """Return the archives of a cluster's nodes on this host. `selected` has the values of --dir and --node-dir."""
    installed = INSTALLED_NODES if os.access(INSTALLED_NODES, os.R_OK) else None
    return archives_in(
        (Path(place) for place in (*selected, os.environ.get("ACP_NODE_DIR"), installed) if place), genesis, warn
    )


def confirm_early_blocks(known: EpochChain, archives: Sequence[Archive], export: Iterable[str] = ()) -> None:
    """Confirm the blocks of outgrown epochs in `known`, by following the audit log back from a later epoch.

    An export starts with the last block of the archive before it, so each file confirms the next older one. A file
    that does not verify confirms nothing, and its reader reports that.

    Args:
        known: The verified epochs.
        archives: The available archives and exports.
        export: The lines of a node's export. They are read only if every archive ends in an outgrown epoch.
    """
    last = max((end.height for end in known.ends if known.is_outgrown(end.epoch)), default=-1)
    early = sorted((archive for archive in archives if archive.first <= last), reverse=True)
    sources: list[Iterable[bytes]] = [read_lines(archive.path) for archive in early]
    if last >= 0 and all(archive.last < last for archive in archives):
        sources.insert(0, map(str.encode, export))
    for lines in sources:
        with suppress(ReplicationError, OSError):
            verify_export(lines, known.genesis, known.copy())


def expand(paths: Sequence[Path], genesis: Genesis, warn: Callable[[str], None]) -> list[Archive]:
    """Return the given exports and the archives in the given directories, in the order in which they form a chain.

    Raises:
        CallerError: A directory has no archives.
        VerificationError: A file is not an export.
    """
    archives = set[Archive]()
    for path in paths:
        if path.is_dir():
            if not (found := archives_in([path], genesis, warn)):
                raise CallerError(
                    f"{path} has no archive under the name that a node gave it. Specify another directory, or list "
                    "the files."
                )
            archives.update(found)
        elif path.is_file():
            with naming(path):
                require_kind(first := next(read_lines(path), b""), path, AUDIT_LOG)
                header = read(first, Export, "the first line of the audit log is missing, edited or reformatted: ")
            archives.add(Archive(header.checkpoint + 1 if header.checkpoint else 0, header.height, "", real_path(path)))
        else:  # A pipe can be read only once, so it is taken to have the newest blocks.
            archives.add(Archive(sys.maxsize, sys.maxsize, "", path))
    return sorted(archives)
