"""Measures how often the test of shared dissent finds colluders among seven simulated voters, and accuses others.

    python -m tests.benchmarks.bench_dissent

`tests.support.simulated_voters` describes the scenarios. The test's constants were chosen on other seeds.
"""

from __future__ import annotations

import argparse
import time

from tests.support.simulated_voters import detection_rates, simulated_votes

from replication.consensus.dissent import find_shared_dissent

INDEPENDENT = ("honest", "hard", "weak", "lenient", "hard weak")
DEPENDENT = ("pair", "hard pair", "absent pair", "trio", "copy", "turns")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--trials", type=int, default=1000, help="trials of each scenario (default: %(default)s)")
    parser.add_argument("--proposals", type=int, nargs="+", default=[200, 500], help="default: %(default)s")
    options = parser.parse_args()
    seeds = [f"benchmark {trial}" for trial in range(options.trials)]
    for size in options.proposals:
        for scenario in (*INDEPENDENT, *DEPENDENT):
            found, accused = detection_rates(scenario, size, seeds)
            print(
                f"{size:,} proposals, {scenario}: {found:.1%} found, {accused:.1%} accuse an honest voter", flush=True
            )
    for voters, size in (7, 10_000), (7, 100_000), (100, 10_000):
        votes = simulated_votes("pair", size, "time", [f"node-{number}" for number in range(voters)])
        started = time.process_time()
        find_shared_dissent(votes)
        print(f"{voters} voters, {size:,} proposals: {time.process_time() - started:.2f} s of CPU")


if __name__ == "__main__":
    main()
