"""Measures a policy file's CPU time for each call, with many agents that have short or long conversations.

Usage: `python -m tests.benchmarks.bench_origin [--agents 1000] [--rounds 6]`

The policy runs in this process, with the cache that it has in a node with 1 GiB. The agents take turns, so that a cache
that is too small misses every time. Each call follows one new result, and one call in five goes to review. The two
sizes alternate, so that both meet the same machine load. The target for later calls is a ratio of at most 1.5.
"""

from __future__ import annotations

import argparse
import random
import resource
import time
from string import ascii_lowercase

from tests.support.policy.conversations import Entries, ran, transcript_of, user
from tests.support.policy.evaluations import encoded_call

from agent_consensus.formats.transcripts import record
from replication.policy.file.loading import parse_policy
from replication.policy.file.policy import FilePolicy
from replication.policy.result import Answer, Evaluation

CACHE_BYTES = 244 * 2**20
"""What `MemorySizes` leaves for the caches of one policy process if `memory_mib` is 1,024."""

RESULT_KB = 4
POLICY = """
user = "trusted"
system = "trusted"
history = "complete"
[tools]
read_page = { reads = true }
read_mail = { reads = true, trusted = ["id"] }
read_handbook = { reads = true, trusted = true }
send_email = { content = ["body"] }
"""
MIXES = {"untrusted results": ["read_page"], "mixed results": ["read_page", "read_mail", "read_handbook"]}

_random = random.Random(0)
_WORDS = ["".join(_random.choices(ascii_lowercase, k=7)) for _ in range(5000)]
_TEXTS = [" ".join(_random.choices(_WORDS, k=122)) for _ in range(1000)]


class Agents:
    """One policy, and the conversations of its agents."""

    def __init__(self, count: int, kilobytes: int, tools: list[str]) -> None:
        self._tools = tools
        self._policy = FilePolicy(parse_policy({"policy.toml": POLICY}))
        self._policy.limit_caches(CACHE_BYTES)
        self._transcripts = []
        for agent in range(count):
            results = [entry for turn in range(kilobytes // RESULT_KB) for entry in self._exchange(turn)]
            self._transcripts.append(transcript_of(user(f"Send report {agent} to ana@example.com.") + results))

    def _exchange(self, turn: int) -> Entries:
        records = [{"id": _random.getrandbits(32), "text": text} for text in _random.choices(_TEXTS, k=RESULT_KB)]
        return ran(self._tools[turn % len(self._tools)], records, f"call-{_random.getrandbits(32)}")

    def call(self, agent: int, turn: int) -> float:
        """Evaluate an agent's next call, and return the CPU time in seconds."""
        transcript = self._transcripts[agent] = record(self._transcripts[agent], self._exchange(turn))
        # No result has the second address, so the search for its source reads the whole conversation.
        to, expected = ("ana@example.com", Answer.ALLOW) if (agent + turn) % 5 else ("eve@example.net", Answer.REVIEW)
        arguments = {"to": to, "body": _TEXTS[turn][:200]}
        call = encoded_call("send_email", arguments, transcript, agent=f"agent-{agent}").decode()
        started = time.process_time()
        evaluation = self._policy.evaluate(call)
        seconds = time.process_time() - started
        assert isinstance(evaluation, Evaluation)
        assert evaluation.answer is expected
        return seconds


def compare(title: str, agents: int, rounds: int) -> None:
    sides = [Agents(agents, kilobytes, MIXES[title]) for kilobytes in (20, 200)]
    for label, turns in ("first call, not cached", range(1)), ("later calls", range(1, rounds + 1)):
        pairs = [[side.call(agent, turn) for side in sides] for turn in turns for agent in range(agents)]
        short, long = (1000 * sum(seconds) / len(pairs) for seconds in zip(*pairs, strict=True))
        print(f"{title}, {label}: {short:.2f} ms at 20 KB, {long:.2f} ms at 200 KB, ratio {long / short:.2f}")


def main() -> None:
    parser = argparse.ArgumentParser(description="Measure the CPU time of a policy file with long conversations.")
    parser.add_argument("--agents", type=int, default=1000, help="the number of agents")
    parser.add_argument("--rounds", type=int, default=6, help="the number of later calls of each agent")
    options = parser.parse_args()
    for title in MIXES:
        compare(title, options.agents, options.rounds)
    print(f"Peak memory, with all transcripts: {resource.getrusage(resource.RUSAGE_SELF).ru_maxrss // 1024} MiB")


if __name__ == "__main__":
    main()
