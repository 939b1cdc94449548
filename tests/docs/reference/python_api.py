"""The references of the public Python API, from the signatures and docstrings."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import griffe
from tests.docs.reference.markdown import bullets, code_block, definition, link, prose, required, table

from replication import errors
from replication.v1 import voting_pb2

MAX_SIGNATURE_COLUMNS = 88
_STARS = {griffe.ParameterKind.var_positional: "*", griffe.ParameterKind.var_keyword: "**"}

_SAME_METHODS = {
    "PermitClient": ("agent_consensus.Gate", ""),
    "ClusterSession": ("replication.consensus.ConsensusProtocol", "consensus-api.md"),
}
"""The classes that share some methods with another class, which describes them, and the page of that class."""

_LOW_LEVEL = {
    "PermitClient": r"a?admit|awithdraw_call",
    "PermitMiddleware": r"a?wrap_\w+",
    "PermitCapability": r"(get|before|wrap|prepare)_\w+",
    "AsyncClient": r"call|call_confirmed",
    "ClientConfig": r"endpoint_of|single|starting_at",
    "EpochChain": r"(check|require|is|has)_\w+|follow|end|learn|support|report|for_\w+",
}
"""The methods that a framework or the product calls, rather than an application. The page only names them."""

_OBVIOUS = re.compile(
    r"The (ID|name) of the (proposal|voter|agent|tool|argument)\.|The call options `timeout_seconds` and `node`\."
)
"""The descriptions of a parameter that only repeat its name, or what the description of its class says."""

_LIKE_A_CLUSTER = """\
## Count votes as a cluster does

The library and a cluster count with the same code, but their rules for a release differ. In a cluster, a release is
critical, so that ending a hold takes at least as many approvals as imposing one. By default, the library takes it for
an ordinary action. With [`ConsensusConfig.for_cluster`](#consensusconfigfor_cluster), the same votes lead to the same
decision in both:

```python
from replication.consensus import ConsensusConfig, ConsensusProtocol

votes = {"anna": "approve", "ben": "approve", "cleo": "reject", "dan": "abstain"}
for config in ConsensusConfig(), ConsensusConfig.for_cluster():
    session = ConsensusProtocol(list(votes), config=config)
    proposal_id = session.propose("anna", "release", "agent-7")
    for voter, value in votes.items():
        session.vote(proposal_id, voter, value)
    print(session.tally(proposal_id).decision)
```

```text
approved
rejected
```

If your cluster has its own voting rules, pass them too, as in
`ConsensusConfig.for_cluster({"critical_actions": ["restrict"]}, majority_threshold=3 / 5)`, and give the session the
voters' weights. These differences remain:

| | Library | Cluster |
|---|---|---|
| End of voting | When you call `tally` | As soon as no further vote can change the decision, or when the voting \
window ends. Later votes are recorded but not counted, so the counts can be lower, and a changed vote can come too \
late. |
| Expiry | Never, by default | After a week at most. A window that is shorter than the rules' own is an expiry. |
| Custom actions | Any valid name | Only those that the voting rules name |
| `governance`, `permit`, `grant` | Ordinary custom actions | Reserved for changes of the cluster and for tool calls, \
and always critical |
| Target of a hold or a release | Optional | Required, and an agent's name or `*` |
| Decisions that affect others | None | A release cancels the open holds that it covers. |
| Approvers in a group | Cannot vote, so only the group's voters count | Sign their own approvals |
| A voter that signs contradictory statements | Cannot occur | Counts as abstaining |
| Open proposals | 10 by default | A quota for each voter |
| Evidence | Any size. Integers beyond ±(2^53 - 1) are refused. | At most 64 KiB. Such integers become strings. |"""


def render() -> Iterator[str]:
    """Yield the paragraphs of the reference of the cluster's API."""
    yield "# Python API"
    yield (
        "The names on this page and those of [`replication.consensus`](consensus-api.md) are the public API. Every "
        "other module is internal and can change in any release. For a method that is listed as low-level, `help()` "
        "shows the description."
    )
    integrations = [
        module.path for module in definition("agent_consensus.integrations").modules.values() if module.exports
    ]
    tasks = {
        "Protect tool calls": ["agent_consensus"],
        "Use an agent framework": sorted(integrations),
        "Call a cluster": ["replication"],
        "Write a voter or a check": ["replication.policy"],
        "Test an agent": ["replication.testing"],
        "Verify decisions offline": ["replication.verify"],
    }
    exceptions = ["agent_consensus.errors", "replication.errors"]
    rows = [(task, ", ".join(map(_index, modules))) for task, modules in tasks.items()]
    yield table(("Task", "Names"), [*rows, ("Handle errors", ", ".join(link(f"`{path}`") for path in exceptions))])
    for path in (path for modules in tasks.values() for path in modules):
        yield f"## `{path}`"
        if path == "replication":
            yield (
                "The values that `Client` returns have the same fields as the [gRPC messages](grpc-api.md#messages) of "
                "the same name. This module also exports `AgentStatus`."
            )
        yield from _members(path)
    for path in exceptions:
        yield f"## `{path}`"
        if path == "replication.errors":
            yield "This module also exports the exceptions of `agent_consensus.errors`."
        yield from _exceptions(path)


def render_consensus() -> Iterator[str]:
    """Yield the paragraphs of the reference of the in-process library."""
    yield "# In-process library API"
    yield (
        "These names and their members never change. "
        "[Use the in-process library](../cluster/admin-client.md#use-the-in-process-library) is the tutorial, and the "
        "exceptions are in [`replication.errors`](python-api.md#replicationerrors)."
    )
    yield f"Names: {_index('replication.consensus')}."
    yield _LIKE_A_CLUSTER
    yield "## `replication.consensus`"
    yield from _members("replication.consensus")


def _exports(module: str) -> Iterator[tuple[str, Any]]:
    """Yield the name and the definition of everything that is documented under a module."""
    for name in sorted(map(str, definition(module).exports)):
        if name.startswith("_"):
            continue
        member = definition(f"{module}.{name}")
        if member.package.name != module.partition(".")[0]:
            continue  # The name is documented with the client, which defines it.
        if module == "replication" and name in definition("agent_consensus").exports:
            name = f"{module}.{name}"  # The client has another class of this name.
        yield name, member


def _index(module: str) -> str:
    return ", ".join(link(f"`{name}`") for name, _ in _exports(module))


def _exceptions(module: str) -> Iterator[str]:
    """Yield a table of the exceptions. Their docstrings are in the reference of the error codes."""
    rows, details = [], []
    for name, member in _exports(module):
        exception = getattr(errors, name)
        has_code = "reason" in vars(exception) and exception is not errors.ReplicationError
        code = link(f"`{exception.reason}`", page="errors.md") if has_code else link(name, "see below")
        rows.append((f"`{name}`", ", ".join(f"`{base}`" for base in member.bases), code))
        attributes = _attributes(member, member.members)
        if attributes or not has_code:
            details += [f"### `{name}`", *([] if has_code else _docstring(member)), *attributes]
    yield table(("Exception", "Derives from", "Code, with the cause and the fix"), rows)
    yield from details


def _members(module: str) -> Iterator[str]:
    for name, member in _exports(module):
        yield f"### `{name}`"
        if member.is_function:
            yield _signature(name, member)
        yield from _docstring(member)
        if member.is_class:
            yield from _class_members(name, member)


def _public(members: dict[str, Any]) -> dict[str, Any]:
    return {
        name: member.final_target if member.is_alias else member
        for name, member in members.items()
        if not name.startswith("_") and member.docstring
    }


def _attributes(owner: Any, members: dict[str, Any]) -> list[str]:
    """Return one list of the attributes that a class's docstring describes, and of those with their own docstring."""
    items = [
        f"`{item.name}`: {prose(item.description)}"
        for section in _sections(owner)
        if section.kind.value == "attributes"
        for item in section.value
    ]
    items += [
        f"`{name}` (`{member.annotation or member.value}`): {prose(member.docstring.value)}"
        for name, member in _public(members).items()
        if member.is_attribute
    ]
    return ["**Attributes**", bullets(items)] if items else []


def _class_members(title: str, owner: Any) -> Iterator[str]:
    # The members of a public base class are documented once, on that class.
    members = owner.members if owner.name == "InProcessClient" else owner.all_members
    if title == "ProposalInfo":
        # Only Python has None, so an optional attribute keeps its own description.
        fields = [field.name for field in voting_pb2.ProposalInfo.DESCRIPTOR.fields if field.name in members]
        same = [name for name in fields if "None" not in str(members[name].annotation)]
        yield f"The [gRPC message](grpc-api.md#proposalinfo) describes {', '.join(f'`{name}`' for name in same)}."
        members = {name: member for name, member in members.items() if name not in same}
    yield from _attributes(owner, members)
    if owner.name == "Client":
        yield "The constructor and the methods are described under [`AsyncClient`](#asyncclient)."
        return
    methods = {name: member for name, member in _public(members).items() if member.is_function}
    low_level = [name for name in methods if re.fullmatch(_LOW_LEVEL.get(title, ""), name)]
    links = {name: link(f"{title}.{name}", f"`{name}`") for name in methods if name not in low_level}
    shared = _shared_methods(title, methods)
    twins = {name: f"a{name}" for name in links if f"a{name}" in links}
    links = {name: text for name, text in (links | shared).items() if name not in twins.values()}
    if len(links) > 3:
        yield f"**Methods:** {', '.join(links.values())}."
    if low_level:
        yield f"**Low-level methods:** {', '.join(f'`{name}`' for name in low_level)}."
    constructor = members.get("__init__")
    if constructor is not None and constructor.docstring:
        yield f"#### `{title}()`"
        yield _signature(owner.name, constructor)
        yield from _docstring(constructor)
    for name in links:
        if name not in shared:
            yield f"#### `{title}.{name}`"
            yield _signature(name, methods[name])
            yield from _docstring(methods[name])
            if name in twins:
                # The first sentence of an asynchronous version's docstring only says that it does not block.
                remarks = " ".join(_sections(methods[twins[name]])[0].value.split()).partition(". ")[2]
                yield f"**Async version:** `{twins[name]}`. {prose(remarks)}".strip()


def _shared_methods(title: str, methods: dict[str, Any]) -> dict[str, str]:
    """Return links to the methods that another class has too, with the same docstring."""
    if title not in _SAME_METHODS:
        return {}
    path, page = _SAME_METHODS[title]
    other = definition(path)
    return {
        name: link(f"{other.name}.{name}", f"`{name}`", page)
        for name, member in _public(other.all_members).items()
        if name in methods and methods[name].docstring.value == member.docstring.value
    }


def _signature(name: str, function: Any) -> str:
    parameters: list[str] = []
    for parameter in function.parameters:
        if parameter.name in ("self", "cls"):
            continue
        if parameter.kind is griffe.ParameterKind.keyword_only and not any(text[0] == "*" for text in parameters):
            parameters.append("*")
        stars = _STARS.get(parameter.kind, "")
        default = f" = {parameter.default}" if parameter.default is not None and not stars else ""
        parameters.append(f"{stars}{parameter.name}: {parameter.annotation}{default}")
    prefix = "@classmethod\n" * ("classmethod" in function.labels) + "async " * ("async" in function.labels)
    suffix = "" if function.name == "__init__" else f" -> {function.returns}"
    text = f"{name}({', '.join(parameters)}){suffix}"
    if len(text) > MAX_SIGNATURE_COLUMNS:
        text = f"{name}(\n" + "".join(f"    {parameter},\n" for parameter in parameters) + f"){suffix}"
    return code_block("py", f"{prefix}def {text}" if suffix else text)


def _sections(member: Any) -> Any:
    required(member.docstring and member.docstring.value, member.path)
    return member.docstring.parse("google", warnings=False, returns_multiple_items=False, returns_named_value=False)


def _docstring(member: Any) -> Iterator[str]:
    for section in _sections(member):
        kind = section.kind.value
        if kind == "text":
            yield prose(section.value)
        elif kind == "admonition":
            yield f"**{section.title}**"
            yield prose(section.value.description)
        elif kind in ("returns", "yields"):
            # The parser would take the words before a colon for a type, and drop them.
            text = member.docstring.value.partition(f"\n{kind.capitalize()}:\n")[2].partition("\n\n")[0]
            yield f"**{kind.capitalize()}:** {prose(' '.join(text.split()))}"
        elif kind != "attributes":
            items = [
                (getattr(item, "name", None) or item.annotation, prose(item.description).replace("\n", "\n    "))
                for item in section.value
                if not _OBVIOUS.fullmatch(item.description)
            ]
            if items:
                yield f"**{kind.capitalize()}**"
                yield "\n".join(f"- `{name}`: {description}" for name, description in items)
