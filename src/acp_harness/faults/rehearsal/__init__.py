"""The rehearsal of a user's own cluster: a policy for each node, voting rules, and proposals with expected decisions.

* `supplied`: copies the user's files, so that a run never depends on the originals.
* `setup`: reads those copies, and finds what a scenario cannot cover.
* `policies`: the policy files that the nodes get, and the tests in them.
* `node_side`: keeps the harness's own proposals from the user's voters, and records what those voters answer.
* `decisions`: proposes the user's tests before, during and after the faults.
* `findings`: turns the answers and the decisions into checks.
"""
