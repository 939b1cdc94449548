"""Policies: code that votes for a voter.

* `rules`: what a policy sees (`PolicyInput`) and answers (`PolicyResult`); CEL rule files and Python functions.
* `expression`: one compiled CEL condition.
* `process`: runs a policy in a child process, so that a slow or crashing one cannot stop the node.
* `permits`: turns choices into answers to requests for permits, and remembers refusals.
* `trial`: compares a policy's votes with known or expected ones, for `acp policy`.
* `settings`: the `[policy]` table of config.toml.

A policy never sees the voter's key: `node.voter` signs. `node.policy_queue` schedules the incidents.
"""
