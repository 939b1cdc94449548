"""The wording of errors on the console's pages, and the rule that a message is escaped once."""

from __future__ import annotations

import json
from types import SimpleNamespace

import pytest

from agent_consensus.calls import permit_error
from replication.cli.common.main import main
from replication.enforcer.permits.refusals import rejection_error
from replication.enforcer.sidecar.adapter import error_response
from replication.errors import ConflictError, PermitDeniedError, UnavailableError, UsageError
from replication.protocol.schema.restrictions import Restriction, restriction_error
from replication.ui.console.problems import explain
from replication.ui.html import lines, text


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (
            UnavailableError("It is committed when the nodes return. Retry with the same request ID."),
            "It is committed when the nodes return. The Cluster page shows which voters respond.",
        ),
        (ConflictError("prop-0001 is no grant. Run `acp grants` to see the grants."), "prop-0001 is no grant."),
        (UsageError("It timed out. You can safely retry with seen 3 (--seen)."), "It timed out."),
        (UsageError("Omit --node."), "The cluster did not accept the request."),
        (UsageError("The pattern '--a' is invalid."), "The pattern '--a' is invalid."),
        (ConflictError("It is the last. Use `acp admin approvers`."), "It is the last. Use `acp admin approvers`."),
    ],
)
def test_explain_keeps_the_facts_and_drops_the_advice_for_commands(error: Exception, expected: str) -> None:
    assert explain(error) == expected


def test_message_that_quotes_a_value_is_escaped_once_on_a_page() -> None:
    error = UsageError(restriction_error("restrict", Restriction(("a\tb",))) + "\x1b")
    assert r"a\tb" in text(explain(error))
    assert explain(error).endswith(r"\x1b.")


def test_message_that_quotes_a_value_is_escaped_once_in_a_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    main(["agents", "a//\\"])
    assert r"'a//\\'" in capsys.readouterr().err


def test_reason_of_two_lines_reaches_the_agent_with_one_backslash() -> None:
    response = error_response(permit_error(PermitDeniedError, "a", "pay", "one\ntwo"))
    assert json.loads(response.body)["message"].endswith(r": one\ntwo")


def test_reason_of_two_lines_has_two_lines_of_text_on_a_page() -> None:
    assert lines("<b>one\r\nC:\\two\u202e") == r"&lt;b&gt;one<br>C:\two\u202e"


def test_typed_reason_reaches_the_model_as_one_line_with_its_own_backslashes() -> None:
    call = SimpleNamespace(agent="a", tool="pay")
    error = rejection_error(call, "prop-0001", {"@anna": "one\r\nC:\\tmp \x1b"}, 1)
    assert json.loads(error_response(error).body)["message"].endswith(r"(@anna: one C:\tmp \x1b)")
