"""Measures the masker on ordinary calls, and on hostile text at two sizes.

    python -m tests.benchmarks.bench_masks [--traces FILE.jsonl.xz...]

Each hostile text repeats a few pieces that start, continue or almost end a match. Its time should grow with its size.
"""

from __future__ import annotations

import argparse
import json
import lzma
import random
import time
from collections import Counter
from functools import partial

from tests.support.protocol.sample_credentials import IN_TEXT

from agent_consensus.formats.messages import entries_of_message
from agent_consensus.formats.transcripts import EntryKind
from agent_consensus.values import encode_arguments
from replication._util.limits import MAX_EVIDENCE_BYTES
from replication.protocol.schema.call_masks import mask_fields
from replication.protocol.schema.masks import Masker, mask_document, plain_mask
from replication.protocol.schema.tool_calls.recorded_credentials import mask_entry_text

PIECES = [
    *(part for template in IN_TEXT for part in template.split("{}") if part),
    *("password", "token=", "pin:", "cookie:", "a=", "://", "a:", "@", "a.", "-", "--", "eyJ", "eyJaaaaaaaaaa.", "sk-"),
    *(" ", "\n", '"', "'", '\\"', "\\", ";", ",", "(", "{", "<", ">", "?", "1", "x1y", "[masked:", "value", "login "),
    *("-----BEGIN PRIVATE KEY-----", "A" * 40, "@tcp(", "/bot1", "Basic "),
]
CALLS = {
    "a small call": {"to": "bob@example.com", "subject": "Your order", "body": "It ships on Monday."},
    "a call with a URL": {"url": "https://example.com/a?page=2", "method": "GET"},
    "a call with 30 KB of prose": {"body": "The author passed the key to shipping, as agreed here. " * 560},
    "a call that mentions a key": {"to": "bob@example.com", "body": "The key is under the mat."},
    "a login": {"user": "ana", "password": "hunter2"},
}


def seconds(work, rounds=3):
    times = []
    for _ in range(rounds):
        start = time.process_time()
        work()
        times.append(time.process_time() - start)
    return min(times)


def hostile(head, unit, tail, size):
    return head + unit * (size // len(unit)) + tail


def count_masks(files):
    """Print how many values in recorded runs get a mask, and each distinct value that one hides."""
    values = Counter()
    for file in files:
        with lzma.open(file) as lines:
            for run in map(json.loads, lines):
                if "command" in run:
                    values["shell commands", json.dumps({"command": run["command"]})] += 1
                for entry in (entry for message in run.get("messages", ()) for entry in entries_of_message(message)):
                    if entry.kind is EntryKind.CALL:
                        values.update(
                            ("argument values", json.dumps(dict([a]))) for a in json.loads(entry.text).items()
                        )
                    else:
                        values["transcript texts", entry.text] += 1
    totals, changed, hidden = Counter(), Counter(), Counter()
    for (group, text), count in values.items():
        found = []
        mask_entry_text(text, Masker(lambda secret, found=found: found.append(secret.value) or plain_mask(secret)))
        totals[group] += count
        changed[group] += count * bool(found)
        hidden.update({(group, value): count for value in found})
    for group, total in totals.items():
        print(f"{changed[group]} of {total} {group} change:")
        print(*(f"{count:7} {value!r:.70}" for (kind, value), count in hidden.most_common() if kind == group), sep="\n")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--texts", type=int, default=1000, help="the number of hostile texts")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--traces", nargs="+", help="count the masks in these recorded runs instead")
    options = parser.parse_args()
    if options.traces:
        count_masks(options.traces)
        return
    for name, arguments in CALLS.items():
        fields = [encode_arguments(arguments), b"{}", b"{}"]
        total = seconds(lambda fields=fields: [mask_fields(fields, "salt") for _ in range(100)])
        print(f"{name:30}{total * 1e4:8.1f} µs")

    rng = random.Random(options.seed)
    shapes = [("", piece, "") for piece in PIECES]
    while len(shapes) < options.texts:
        shapes.append((rng.choice(PIECES), "".join(rng.choices(PIECES, k=rng.randint(1, 3))), rng.choice(PIECES)))

    def cost(shape, size, rounds=3):
        return seconds(partial(mask_document, {"password": hostile(*shape, size)}), rounds)

    print(f"\nThe slowest of {len(shapes)} hostile texts, at {MAX_EVIDENCE_BYTES // 1024} KiB and at four times that:")
    for shape in sorted(shapes, key=lambda shape: -cost(shape, MAX_EVIDENCE_BYTES // 4, 1))[:8]:
        small, large = cost(shape, MAX_EVIDENCE_BYTES), cost(shape, 4 * MAX_EVIDENCE_BYTES)
        print(f"{small * 1000:7.0f} ms {large * 1000:7.0f} ms  x{large / small:.1f}  {shape!r:.90}")


if __name__ == "__main__":
    main()
