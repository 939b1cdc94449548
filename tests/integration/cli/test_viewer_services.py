"""The advice that the commands which run only as a viewer give about other credentials."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from replication import ClientConfig
from replication.admin.enrollment.provision import provision_cluster
from replication.cli.common.main import ExitCode, main
from replication.errors import OperatorError

NOTIFY = "service notify"
PUBLISH = "service publish {}/list"
CONSOLE = "console --origin https://a --listen unix:{}/console.sock"


@pytest.fixture(scope="module")
def directories(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return the parent of `all`, a cluster directory with every role, and `admin`, which has only that role."""
    parent = tmp_path_factory.mktemp("roles")
    provision_cluster(parent / "all", nodes=1)
    (parent / "all/notify.toml").touch(0o600)
    (parent / "all/notify.toml").write_text('urls = ["json://127.0.0.1:9"]')
    others = shutil.ignore_patterns("node-*", "viewer.*", "operator.*", "executor.*", "enforcer.*")
    shutil.copytree(parent / "all", parent / "admin", ignore=others)
    return parent


def refusal(command: str, directory: Path, capsys: pytest.CaptureFixture[str]) -> str:
    assert main([*command.format(directory).split(), "--dir", str(directory)]) == ExitCode.USAGE
    return " ".join(capsys.readouterr().err.split())


@pytest.mark.parametrize("role", ["", " --role viewer"])
@pytest.mark.parametrize("command", [NOTIFY, PUBLISH, CONSOLE])
def test_viewer_service_in_an_admins_directory_says_how_to_get_a_certificate(
    directories: Path, command: str, role: str, capsys: pytest.CaptureFixture[str]
) -> None:
    message = refusal(command + role, directories / "admin", capsys)
    assert "acp admin issuer token viewer" in message
    assert "--role" not in message


@pytest.mark.parametrize("command", [NOTIFY, PUBLISH])
def test_viewer_service_with_another_role_advises_omitting_it_only_if_that_helps(
    directories: Path, command: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert "Omit --role" in refusal(f"{command} --role admin", directories / "all", capsys)
    assert "--role" not in refusal(f"{command} --role admin", directories / "admin", capsys)


def test_config_without_the_certificate_of_its_role_names_no_option(directories: Path) -> None:
    """Programs and the sidecar choose a role without any option."""
    with pytest.raises(OperatorError) as error:
        ClientConfig.from_directory(directories / "admin", "enforcer")
    assert "--role" not in str(error.value)
