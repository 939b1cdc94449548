"""The Compose service `settings`, which refuses what Compose would ignore. tests/engines runs it in Docker."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from tests.docs.pages import DOCS, code_blocks

TEXT = (Path(__file__).parents[2] / "deploy/compose/compose.yaml").read_text()
SERVICES = yaml.safe_load(TEXT)["services"]
GUIDE = [code for language, code in code_blocks(DOCS / "operate/compose.md") if language == "ini"]


def refusal(settings: str) -> str:
    variables = {"ACP_CONTAINER": "1", "COMPOSE_PROFILES": ""}
    variables |= dict(line.split("=", 1) for line in settings.splitlines() if line)
    command = [sys.executable, "-S", *SERVICES["settings"]["command"][1:]]
    done = subprocess.run(command, env=variables, capture_output=True, text=True, check=False)
    assert bool(done.returncode) == bool(done.stderr)
    return done.stderr


@pytest.mark.parametrize(
    "settings",
    [
        *GUIDE,
        GUIDE[0] + "\nCOMPOSE_PROFILES=issuer, voter,backup,",  # after the console and the agents have moved
        GUIDE[1] + "\nACP_AGENTS=\nCOMPOSE_FILE=a\nCOMPOSE_PROJECT_NAME=b\nAPP_HOST=c",
        "ACP_HOST=node-1",  # with --profile
    ],
)
def test_settings_that_take_effect_are_accepted(settings):
    assert refusal(settings) == ""


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("ACP_AGENT=secret", "Correct it to ACP_AGENTS"),
        ("acp_host=secret", "Correct it to ACP_HOST"),
        ("COMPOSE_PROFILE=secret", "Correct it to COMPOSE_PROFILES"),
        ("ACP_TIMEOUT=secret", "ACP_TIMEOUT in .env is not a setting"),
        ("COMPOSE_PROFILES=voter,sidcar", "unknown profile 'sidcar'"),
        ("COMPOSE_PROFILES=voter backup", "with commas between them"),
        ("ACP_AGENTS=secret", "without the profile issuer"),
        ("ACP_CONSOLE_URL=secret", "without the profile console"),
        ("ACP_SIDECAR_JOIN_TOKEN=secret", "without the profile sidecar"),
    ],
)
def test_setting_that_would_be_ignored_is_refused_without_its_value(line, message):
    [error] = refusal(f"{GUIDE[1]}\n{line}").splitlines()
    assert message in error
    assert "secret" not in error


def test_check_knows_every_variable_and_profile():
    for service in SERVICES.values():
        variables = "".join(f"\n{name}=x" for name in re.findall(r"(?<!\$)\$\{(ACP_\w+)", str(service)))
        assert refusal(f"COMPOSE_PROFILES={','.join(service.get('profiles', ()))}{variables}") == ""


def test_check_runs_on_every_host_and_precedes_only_the_founding():
    waiting = [name for name, service in SERVICES.items() if "settings" in service.get("depends_on", ())]
    assert waiting == ["settings-ok", "setup"]
    assert "profiles" not in SERVICES["settings"] | SERVICES["settings-ok"]
