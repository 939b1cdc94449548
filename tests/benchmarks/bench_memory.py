"""Measure the memory of a real node and its policy processes while many enforcement points upload and disconnect.

Each figure is the sum of the processes' highest resident sizes, which is at least their highest total.
"""

from __future__ import annotations

import argparse
import asyncio
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.support.node.memory_floods import peak_mib, send_unfinished_messages, single_node, upload_from_many
from tests.support.policy.conversations import TRUSTING

from replication.policy.settings import PolicyKind, PolicySettings

MODES = ("sequential", "simultaneous", "unfinished")


def measure(mode: str, enforcers: int, upload_mib: int, memory_mib: int) -> str:
    """Run one flood against a new node whose policy has no labels, and return a line with the result."""
    with TemporaryDirectory() as directory, ExitStack() as stack:
        (file := Path(directory, "policy.toml")).write_text(TRUSTING)
        policy = PolicySettings(PolicyKind.FILE, str(file))
        cluster = stack.enter_context(single_node(Path(directory, "c"), memory_mib, policy))
        verdicts = []
        if mode == "unfinished":
            # gRPC refuses a message above 4 MiB, so the same number of bytes needs more senders.
            asyncio.run(send_unfinished_messages(cluster, enforcers * upload_mib // 4, 4 * 2**20))
        else:
            verdicts = upload_from_many(cluster, enforcers, upload_mib, 1 if mode == "sequential" else enforcers)
        peaks = peak_mib(cluster)
    outcomes = Counter(f"{verdict.value} {verdict.code}" for verdict in verdicts)
    return f"{mode}: {sum(peaks)} of {memory_mib} MiB (node {peaks[0]}, policy {sum(peaks[1:])}), {dict(outcomes)}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--enforcers", type=int, default=50)
    parser.add_argument("--upload-mib", type=int, default=60)
    parser.add_argument("--memory-mib", type=int, default=896, help="The default is the Helm chart's.")
    parser.add_argument("--mode", choices=MODES, action="append")
    options = parser.parse_args()
    for mode in options.mode or MODES:
        print(measure(mode, options.enforcers, options.upload_mib, options.memory_mib), flush=True)


if __name__ == "__main__":
    main()
