"""Predicts which recorded calls a drafted file would stop, so that the operator sees them before using the file."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from copy import copy
from dataclasses import replace
from typing import NamedTuple, cast

from replication.policy.engine import ToolCallInput
from replication.policy.evaluation.replay import policy_input_of, rejection_of
from replication.policy.evaluation.traces import ReplayedCall
from replication.policy.file.loading import LoadedFile, PolicySet
from replication.policy.file.policy import FilePolicy
from replication.policy.result import Answer, Evaluation


class Stop(NamedTuple):
    """A call that the file does not allow."""

    policy_input: ToolCallInput
    evaluation: Evaluation


def stopped_calls(file: LoadedFile, calls: Sequence[ReplayedCall]) -> Iterator[Stop]:
    """Yield the calls that a file does not allow, apart from its limits and its Python code.

    If the file trusts the user, the calls are evaluated with `confirm = true`. That changes no verdict, but it shows
    which calls the application's user could confirm in place of an approver.
    """
    file = copy(file)
    file.content = replace(file.content, check=(), voter=None, confirm=file.content.trusts_user)
    policy = FilePolicy(PolicySet([file]))
    for call in calls:
        if not rejection_of(call):
            policy_input = policy_input_of(call, "voter").decode()
            evaluation = cast("Evaluation", policy.evaluate(policy_input))  # Only a custom check can be async.
            if evaluation.answer is not Answer.ALLOW:
                yield Stop(policy_input, evaluation)
