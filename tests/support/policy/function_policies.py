"""Policy files that leave every decision to a test's own functions."""

from __future__ import annotations

from pathlib import Path

from replication.policy.settings import PolicyKind, PolicySettings

NO_BUILT_IN_CHECKS = '[tools."*"]\nskip = ["origin", "secrets", "paths", "commands", "sql"]\n'


def function_policy(
    directory: Path, *, check: str = "", voter: str = "", voter_seconds: int = 60, name: str = "functions"
) -> PolicySettings:
    """Write the policy file `NAME.toml`, which allows every call to which `check` does not object.

    `check` and `voter` are entries of the form "module:function". Without a voter, the policy approves every proposal.
    """
    tables = [NO_BUILT_IN_CHECKS]
    if check:
        tables.append(f'[[check]]\nname = "own"\nentry = "{check}"\n')
    if voter:
        tables.append(f'[voter]\nentry = "{voter}"\ntimeout_seconds = {voter_seconds}\n')
    else:
        tables.append('[[proposal]]\nwhen = "true"\nvote = "approve"\nreason = "test"\n')
    (file := directory / f"{name}.toml").write_text("\n".join(tables), encoding="utf-8")
    return PolicySettings(PolicyKind.FILE, str(file))
