"""`acp`: the command line. Each command is one function, which gives an `Answer`.

* `main`: the table of commands, and the one place that turns errors into messages and exit codes.
* `options`: what commands share, and how a function becomes a command. `output`: how answers are printed.
* `views`: the layout of proposals. `stopping`: signals. `completion`: shell completion.
* `key_file`: an approver's device key in a file.
* `incidents`, `rehearsal`, `load`: the input and the work of `acp demo` and `acp bench`.

`main.COMMANDS` names the module of each command.

A command line imports the module of its own command and no other. `main`, `options`, `output`, `completion` and `gate`
have to be quick, so they import what is heavy (gRPC, cryptography, rich) inside of their functions.
"""

from __future__ import annotations
