"""The hook that a coding agent runs before each tool call, and its installation.

* `hook_client`: the program that sends the call to the sidecar, where `enforcer.sidecar.hooks` handles it.
* `hook_config`: the settings that make each coding agent run that program.
* `hook_install`, `hook_journal`: the installation of those settings, and the record with which to undo it.
* `codex_server`: a client through which the installer reads and writes the settings of Codex.
"""
