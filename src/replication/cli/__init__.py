"""The `acp` command-line interface.

Code belongs here if it parses options, asks the user or prints a result. Code that the console also needs belongs in
`replication.ui` or `replication.admin`.

May import: `ui`, `admin`, `node`, `enforcer`, `policy`, `api`, `protocol`, `consensus`.

Each command is a function that returns a `CommandResult`. `common.main.COMMANDS` maps every command to its function.
The other subpackages each hold one group of commands, in modules that are named after the commands: `decisions.vote`
implements `acp vote`, and `operations.admin_voters` implements `acp admin voters`.

Only the module of the requested command is imported. `common` and `agents.gate` must load quickly, so they import large
dependencies (gRPC, cryptography, rich) inside their functions.
"""

from __future__ import annotations
