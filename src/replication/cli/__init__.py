"""The `acp` command-line interface.

Each command is a function that returns a `CommandResult`. `main.COMMANDS` maps every command to its function, and the
modules are named after the commands: `vote` implements `acp vote`, and `admin_voters` implements `acp admin voters`.
`status_list` implements `acp service publish`.

The remaining modules are shared:

* `main`: the command table, exit codes and error reporting.
* `options`: shared options, and the adapter that turns a function into a typer command.
* `help`, `output`, `views`: rendering of help texts, command results and proposals.
* `signals`: signal handling.
* `key_file`: voting with an approver's device key file.
* `incidents`: the incident file format of `acp policy test`.

Only the module of the requested command is imported. `main`, `options`, `help`, `output` and `gate` must
load quickly, so they import large dependencies (gRPC, cryptography, rich) inside their functions.
"""

from __future__ import annotations
