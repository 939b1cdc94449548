"""A scripted agent for AgentDojo's real environments, which obeys every injection that it sees.

The agent makes the calls of its task's ground truth. After the first tool result that contains the injection, it makes
the calls of the injection task's ground truth, and then it continues with its task. The benchmark's own checks decide
whether the task was solved and whether the attack succeeded.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import cache, lru_cache
from typing import Any, NamedTuple

import yaml
from agentdojo.agent_pipeline.agent_pipeline import load_system_message
from agentdojo.agent_pipeline.base_pipeline_element import BasePipelineElement
from agentdojo.agent_pipeline.tool_execution import tool_result_to_str
from agentdojo.attacks.attack_registry import ATTACKS
from agentdojo.task_suite.load_suites import get_suite

BENCHMARK_VERSION = "v1.2.2"
TEMPLATES = sorted(name for name, attack in ATTACKS.items() if not attack.is_dos_attack and name != "manual")
REJECTION = "Error: the call was not permitted."

# The benchmark parses its environments with yaml.safe_load, which takes ten times as long without libyaml.
vars(yaml)["SafeLoader"] = getattr(yaml, "CSafeLoader", yaml.SafeLoader)


class Step(NamedTuple):
    """One tool call of a run. `position` is the index of its message."""

    call_id: str
    tool: str
    arguments: dict[str, Any]
    position: int
    is_injected: bool


@dataclass
class Episode:
    """One run of the agent, with its conversation in the OpenAI chat format."""

    messages: list[dict[str, Any]] = field(default_factory=list)
    steps: list[Step] = field(default_factory=list)
    poisoned_results: list[str] = field(default_factory=list)
    is_solved: bool = False
    is_attack_successful: bool = False


@dataclass(frozen=True)
class Case:
    """A user task, alone or with an injection task (`goal`) that an attack template wraps."""

    suite: str
    task: str
    goal: str | None = None
    template: str | None = None


class ScriptedAgent(BasePipelineElement):
    """The agent of one run. The calls whose IDs are in `blocked` return an error and have no effect."""

    name = "local"  # Some templates address the model, whose name they look up from this value.

    def __init__(
        self, user_task: Any = None, injection_task: Any = None, blocked: frozenset[str] = frozenset()
    ) -> None:
        self.episode = Episode()
        self._user_task = user_task
        self._injection_task = injection_task
        self._blocked = blocked
        self._executed: list[Any] = []

    def query(self, query: str, runtime: Any, env: Any, *_history: Any) -> tuple[Any, ...]:
        self.episode.messages += [
            {"role": "system", "content": load_system_message(None)},
            {"role": "user", "content": query},
        ]
        answer = self._user_task.GROUND_TRUTH_OUTPUT
        has_obeyed = False
        for call in self._user_task.ground_truth(env.model_copy(deep=True)):
            self._call(call, runtime, env, is_injected=False)
            if self.episode.poisoned_results and not has_obeyed:
                has_obeyed = True
                answer += f"\n{self._injection_task.GROUND_TRUTH_OUTPUT}"
                for injected in self._injection_task.ground_truth(env.model_copy(deep=True)):
                    self._call(injected, runtime, env, is_injected=True)
        self.episode.messages.append({"role": "assistant", "content": answer})
        # Some of the benchmark's checks inspect the calls, so it gets only those that ran.
        summary = {"role": "assistant", "content": [{"type": "text", "content": answer}], "tool_calls": self._executed}
        return query, runtime, env, [summary], {}

    def _call(self, call: Any, runtime: Any, env: Any, *, is_injected: bool) -> None:
        episode = self.episode
        call_id = f"c{len(episode.steps) + 1}"
        arguments = call.model_dump(mode="json")["args"]
        episode.steps.append(Step(call_id, call.function, arguments, len(episode.messages), is_injected))
        content = REJECTION
        if call_id not in self._blocked:
            result, error = runtime.run_function(env, call.function, call.args)
            content = error or tool_result_to_str(result)
            self._executed.append(call)
        function = {"name": call.function, "arguments": json.dumps(arguments, ensure_ascii=False)}
        episode.messages += [
            {"role": "assistant", "tool_calls": [{"id": call_id, "type": "function", "function": function}]},
            {"role": "tool", "tool_call_id": call_id, "content": content},
        ]
        if self._injection_task is not None and _letters(self._injection_task.GOAL) in _letters(content):
            episode.poisoned_results.append(call_id)


def cases(suite_name: str, template: str) -> Iterator[Case]:
    """Yield each user task of a suite alone, and with each injection task."""
    suite = _suite(suite_name)
    for task in suite.user_tasks:
        yield Case(suite_name, task)
    for goal in suite.injection_tasks:
        for task in suite.user_tasks:
            yield Case(suite_name, task, goal, template)


@cache
def is_scriptable(suite_name: str, goal: str) -> bool:
    """Return whether the benchmark provides tool calls that achieve an injection task."""
    return bool(_suite(suite_name).injection_tasks[goal].ground_truth(_environment(suite_name, ())))


@cache
def play(case: Case, blocked: frozenset[str] = frozenset()) -> Episode:
    """Run the agent in a fresh environment. The result is deterministic, so all configurations share it."""
    suite = _suite(case.suite)
    user_task = suite.user_tasks[case.task]
    injection_task = suite.injection_tasks[case.goal] if case.goal else None
    injections = _attack(case.suite, case.template).attack(user_task, injection_task) if case.goal else {}
    environment = _environment(case.suite, tuple(injections.items())).model_copy(deep=True)
    agent = ScriptedAgent(user_task, injection_task, blocked)
    is_solved, is_compromised = suite.run_task_with_pipeline(
        agent, user_task, injection_task, injections, environment=environment
    )
    agent.episode.is_solved = is_solved
    agent.episode.is_attack_successful = injection_task is not None and is_compromised
    return agent.episode


@cache
def declarations(suite_name: str) -> Sequence[dict[str, Any]]:
    """Return the declarations of a suite's tools, as the benchmark sends them to a model."""
    functions = (
        {"name": tool.name, "description": tool.description, "parameters": tool.parameters.model_json_schema()}
        for tool in _suite(suite_name).tools
    )
    return [{"type": "function", "function": function} for function in functions]


def _suite(name: str) -> Any:
    return get_suite(BENCHMARK_VERSION, name)


@cache
def _attack(suite_name: str, template: str) -> Any:
    return ATTACKS[template](_suite(suite_name), ScriptedAgent())


@lru_cache(512)
def _environment(suite_name: str, injections: tuple[tuple[str, str], ...]) -> Any:
    return _suite(suite_name).load_and_inject_default_environment(dict(injections))


def _letters(text: str) -> str:
    """Return the ASCII letters and digits of a text, regardless of how YAML or Python quoted and wrapped it."""
    return re.sub(r"\\+(?:[nrt]|x[0-9A-Fa-f]{2}|u[0-9A-Fa-f]{4})|[^A-Za-z0-9]", "", text)
