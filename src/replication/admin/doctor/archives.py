"""The checks of `acp doctor` on the nodes' archive directories.

Before a node deletes old blocks, it exports them to a compressed file, called an archive. The deletion needs a decision
of the voters, called a checkpoint, and a node that cannot write its archive approves none. If too few nodes approve
checkpoints, the audit log eventually fills up, so the doctor reports problems with these directories early.

Each node describes its directory in its answer to the permit probe, so the caller is `permits.diagnose_permits`.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final

from replication._util.plural import pluralize
from replication._util.shell import shell_quote
from replication.admin.doctor.checks import DoctorFinding, Severity
from replication.api.messages.health import ArchiveHealth
from replication.node.storage.archives import parse_archives

WARNING_DAYS: Final = 31
"""The time before an archive directory is full at which the doctor warns."""


def diagnose_archives(directories: Mapping[str, ArchiveHealth], quorum: int = 0) -> Iterator[DoctorFinding]:
    """Report the archive directories that are unusable, will soon be full, have gaps or keep expired evidence.

    An unusable directory is critical if fewer than `quorum` of the directories are usable.
    """
    is_stalled = sum(not health.problem for health in directories.values()) < quorum
    for node, health in directories.items():
        if health.problem:
            problem, _, advice = health.problem.rpartition(". ")
            severity = Severity.CRITICAL if is_stalled else Severity.WARNING
            yield DoctorFinding(
                severity, node, f"the node approves no checkpoint. {problem}", advice, kind="archives-unusable"
            )
        elif health.days_left is not None and health.days_left <= WARNING_DAYS:
            yield DoctorFinding(
                Severity.WARNING,
                node,
                f"at the current rate, {health.directory} is full in {pluralize(health.days_left, 'day')}",
                "Move archives to other storage, or enlarge the volume and raise archive_mib.",
                kind="archives-filling",
            )
        if health.damaged:
            files = ", ".join(str(Path(health.directory, name)) for name in health.damaged)
            advice = "Make each file readable for the node's user, or replace it with another voter's copy."
            yield DoctorFinding(
                Severity.WARNING,
                node,
                f"these archives are damaged or unreadable: {files}",
                advice,
                kind="archives-damaged",
            )
        if advice := _advice_for_gaps(node, directories):
            blocks = ", ".join(f"{gap.first} to {gap.last}" for gap in health.gaps)
            yield DoctorFinding(
                Severity.WARNING,
                node,
                f"the node's archives lack the blocks {blocks}",
                advice,
                kind="archives-missing",
            )
        if health.expired:
            yield DoctorFinding(
                Severity.WARNING,
                node,
                f"evidence in the oldest {pluralize(health.expired, 'archive')} in {health.directory} has outlived "
                "evidence_retention_days",
                "Delete those archives, or move them to storage that may keep their evidence.",
                kind="expired-evidence",
            )


def _advice_for_gaps(node: str, directories: Mapping[str, ArchiveHealth]) -> str:
    """Return the advice that fills a node's gaps from the node that has the most of the missing archives.

    The advice is empty if no node has any of them. Operators have then moved or deleted them, as they may at any time.
    """
    own = directories[node]
    offers = {
        other: [
            archive.path
            for archive in parse_archives(Path(health.directory, name).absolute() for name in health.files)
            if any(archive.first <= gap.last and gap.first <= archive.last for gap in own.gaps)
        ]
        for other, health in directories.items()
    }
    source = max(offers, key=lambda other: len(offers[other]))
    target = shell_quote(f"{own.directory}/")  # Without the slash, a faulty node could name a file to overwrite.
    if not offers[source]:
        return ""
    if all(map(os.path.exists, [*offers[source], Path(own.directory)])):
        return f"Run: cp {' '.join(map(shell_quote, offers[source]))} {target}"
    files = " ".join(f"$HOST:{shell_quote(file)}" for file in offers[source])
    return f"Set HOST to the host of {source}, and run as the node's user on the host of {node}: scp {files} {target}"
