"""Measures the masker on ordinary calls, and on hostile text at two sizes.

    python -m tests.benchmarks.bench_masks

Each hostile text repeats a few pieces that start, continue or almost end a match. Its time should grow with its size.
"""

from __future__ import annotations

import argparse
import random
import time
from functools import partial

from tests.support.protocol.sample_credentials import IN_TEXT

from agent_consensus.values import encode_arguments
from replication._util.limits import MAX_EVIDENCE_BYTES
from replication.protocol.schema.call_masks import mask_fields
from replication.protocol.schema.masks import mask_document

PIECES = [
    *(part for template in IN_TEXT for part in template.split("{}") if part),
    *("password", "token=", "pin:", "cookie:", "a=", "://", "a:", "@", "a.", "-", "--", "eyJ", "eyJaaaaaaaaaa.", "sk-"),
    *(" ", "\n", '"', "'", '\\"', "\\", ";", ",", "(", "{", "<", ">", "?", "1", "x1y", "[masked:", "value", "login "),
    *("-----BEGIN PRIVATE KEY-----", "A" * 40, "@tcp(", "/bot1", "Basic "),
]
CALLS = {
    "a small call": {"to": "bob@example.com", "subject": "Your order", "body": "It ships on Monday."},
    "a call with a URL": {"url": "https://example.com/a?page=2", "method": "GET"},
    "a call with 30 KB of prose": {"body": "The author passed the signed keyboard on to shipping. " * 560},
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


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--texts", type=int, default=1000, help="the number of hostile texts")
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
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
