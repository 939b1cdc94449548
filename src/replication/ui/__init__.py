"""The presentation layer: everything that operators and approvers read.

* `text`: descriptions of proposals, holds and audit entries, shared by all interfaces.
* `notify`: notifications by chat, email or pager.
* `console`: the web console.
* `doctor`: the examination of a cluster, shared by `acp doctor` and the console.
* `html`: HTML escaping and components, shared by the console and the pages of `acp eval` and the harness.
"""
