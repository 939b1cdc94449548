"""The deterministic part of a node, which both the real node and the simulator drive.

These modules read no clock, draw no random numbers and open no files or sockets. The linter enforces this.

* `state_machine`: `Core`, which takes every input, and has the driver write before it sends. It has these parts:
    * `judge`: chooses this voter's automatic votes.
    * `failures`: records the proposals on which its policy has failed.
    * `stall_guard`: holds back the approval of a change that would leave no quorum.
    * `local_voter`: records and signs its votes.
    * `ballots`: decides when the signed votes leave.
    * `outbox`: holds the requests of clients until their reply.
    * `evidence`: fetches and erases the evidence of proposals.
    * `catch_up`: fetches missing blocks, and refuses forks.
    * `contacts`: knows which peers are reachable.
* `dry_run`: the test proposals with which `acp doctor` finds out what the ledger would refuse.
* `inbox`: the fair queue of incoming peer messages.
* `tool_calls`: this voter's verdicts on tool calls, and the votes that follow from them.
"""
