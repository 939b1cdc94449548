"""Decides which files and variables a sandboxed program gets. The launcher calls `layout.plan`.

* `openings`, `toolchains`, `environment`: what the user has opened, and what the programs on PATH need.
* `safeguards`, `claude_settings`, `git`: the user's own rules and hooks, which also apply in the sandbox.
* `refusals`, `hard_links`, `self_test`: the checks that a plan exposes none of the cluster's files.
* `paths`, `untrusted`: the safe reading of links and files that an earlier sandboxed program could have written.
"""
