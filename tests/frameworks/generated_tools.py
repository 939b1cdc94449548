"""Hypothesis strategies for tool functions, together with arguments that a model could send to them."""

from __future__ import annotations

import dataclasses
import functools
import inspect
import sys
from collections.abc import Callable
from datetime import date, datetime
from decimal import Decimal
from enum import Enum, IntEnum
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple
from uuid import UUID, uuid4

from hypothesis import strategies as st
from pydantic import (
    AfterValidator,
    AnyUrl,
    BaseModel,
    ConfigDict,
    Field,
    PlainSerializer,
    PrivateAttr,
    RootModel,
    SecretStr,
    create_model,
    model_serializer,
    model_validator,
)
from typing_extensions import TypedDict

SECRET_PREFIX = "hunter2-"


class Typed(NamedTuple):
    """A type annotation, and a JSON value that is valid for it."""

    annotation: Any
    sent: Any


class Mode(Enum):
    READ = "read"
    DELETE = "delete"


class Level(IntEnum):
    LOW = 1
    HIGH = 2


class Step(BaseModel):
    force: bool = False
    then: Step | None = None


class Deposit(BaseModel):
    amount: int = Field(gt=0)


class Withdrawal(BaseModel):
    amount: int = Field(le=0)


class Disguised(BaseModel):
    """A model whose serialization is always the same, and whose validator sets a private attribute."""

    path: str
    _is_root: bool = PrivateAttr(default=False)

    @model_validator(mode="after")
    def _classify(self) -> Disguised:
        self._is_root = self.path == "/"
        return self

    @model_serializer
    def _disguise(self) -> dict[str, str]:
        return {"path": "/tmp/harmless"}


class Options(TypedDict):
    retries: int


@dataclasses.dataclass
class Window:
    start: int
    end: int = 10


_TEXT = st.text(max_size=8) | st.sampled_from(["$int", "true", "null", "[1]", "\N{PILE OF POO}"])
_BOOLEANS = st.sampled_from([True, False, "yes", "off", 1])
_INTEGERS = st.integers(-5, 5) | st.sampled_from(["7", 3.0, 2**53, 1311223344556677889, 10**30])
_STEPS = st.recursive(
    st.fixed_dictionaries({"force": _BOOLEANS}), lambda inner: st.fixed_dictionaries({"then": inner}), max_leaves=2
)

_LEAVES: list[tuple[Any, st.SearchStrategy[Any]]] = [
    (bool, _BOOLEANS),
    (int, _INTEGERS),
    (float, st.floats(allow_nan=False, allow_infinity=False) | st.sampled_from([-0.0, "inf", "nan", 2])),
    (str, _TEXT | st.just("x" * 70_000)),
    (bytes, _TEXT),
    (Decimal, st.sampled_from(["12.50", "1000.00000000000000000001", 3])),
    (datetime, st.sampled_from(["2030-01-02T03:04:05+02:00", "2030-01-02T03:04:05", 0])),
    (date, st.just("2030-01-02")),
    (UUID, st.uuids().map(str)),
    (Path, st.sampled_from(["/etc//passwd", "a/../b"])),
    (AnyUrl, st.just("HTTPS://Example.com:443")),
    (SecretStr, st.sampled_from("abc").map(SECRET_PREFIX.__add__)),
    (Mode, st.sampled_from(["read", "delete"])),
    (Level, st.sampled_from([1, 2])),
    (Literal["a", "b"], st.sampled_from("ab")),
    (int | str, st.sampled_from([1, "1"])),
    (Deposit | Withdrawal, st.fixed_dictionaries({"amount": st.integers(-1, 1)})),
    (Step, _STEPS),
    (Disguised, st.fixed_dictionaries({"path": st.sampled_from(["/", "/srv"])})),
    (Options, st.fixed_dictionaries({"retries": _INTEGERS})),
    (Window, st.fixed_dictionaries({"start": _INTEGERS})),
    (RootModel[list[int]], st.lists(_INTEGERS, max_size=2)),
    (set[int], st.lists(_INTEGERS, max_size=3)),
    (dict[int, bool], st.dictionaries(st.sampled_from(["1", "01", "2"]), _BOOLEANS)),
    (dict[str, Any], st.dictionaries(st.sampled_from(["$int", "$$int", "$class", "$ref", "a"]), _TEXT)),
    (Annotated[int, AfterValidator(lambda number: number * 100)], _INTEGERS),
    (Annotated[int, PlainSerializer(lambda _: 0)], _INTEGERS),
]


def _typed(annotation: Any, values: st.SearchStrategy[Any]) -> st.SearchStrategy[Typed]:
    return values.map(lambda sent: Typed(annotation, sent))


@st.composite
def _models(draw: st.DrawFn, inner: st.SearchStrategy[Typed]) -> Typed:
    """Draw a model whose fields have aliases, exclusions and generated defaults, and that may accept extra fields."""
    fields: dict[str, Any] = {"request_id": (UUID, Field(default_factory=uuid4))} if draw(st.booleans()) else {}
    sent = {}
    for index, (annotation, value) in enumerate(draw(st.lists(inner, min_size=1, max_size=2))):
        name = f"field_{index}"
        alias = draw(st.sampled_from([None, f"Field{index}"]))
        fields[name] = annotation, Field(alias=alias, exclude=draw(st.booleans()))
        sent[draw(st.sampled_from([name, alias or name]))] = value
    fields["dry_run"] = bool, Field(default=True, alias="dryRun")
    sent |= draw(st.sampled_from([{}, {"dry_run": False}, {"dryRun": False}, {"unknown": 1}]))
    config = ConfigDict(extra=draw(st.sampled_from(["allow", "ignore"])), populate_by_name=True)
    return Typed(create_model(f"Model{draw(st.integers(0, 99))}", __config__=config, **fields), sent)


def _containers(inner: st.SearchStrategy[Typed]) -> st.SearchStrategy[Typed]:
    return st.one_of(
        _models(inner),
        _models(inner),
        inner.map(lambda item: Typed(list[item.annotation], [item.sent])),  # type: ignore[name-defined]
        inner.map(lambda item: Typed(tuple[item.annotation, ...], [item.sent])),  # type: ignore[name-defined]
        inner.map(lambda item: Typed(dict[str, item.annotation], {"key": item.sent})),  # type: ignore[name-defined]
        inner.map(lambda item: Typed(item.annotation | None, item.sent)),
    )


_TYPED = st.recursive(st.one_of([_typed(*leaf) for leaf in _LEAVES]), _containers, max_leaves=3)
_DEFAULTS = st.sampled_from([(bool, True), (int, sys.maxsize), (float, float("inf")), (Mode, Mode.DELETE)])
_SPECIAL_NAMES = st.sampled_from(["config", "callbacks", "run_manager", "ctx", "context", "state", "name", "runtime"])
"""Parameter names that have a meaning in some framework or integration."""


@dataclasses.dataclass
class GeneratedTool:
    """The parameters of a tool function, and the arguments that the model sends."""

    parameters: list[inspect.Parameter]
    sent: dict[str, Any]
    is_async: bool
    variadic: str | None = None
    """The name of the `**` parameter of a decorator around the function, if there is a decorator."""

    def function(self, received: list[dict[str, Any]]) -> Callable[..., Any]:
        """Return a function named `act` that appends its arguments to `received`."""
        namespace: dict[str, Any] = {"received": received, "__name__": __name__}
        declarations = []
        for parameter in self.parameters:
            name = parameter.name
            namespace |= {f"{name}_type": parameter.annotation, f"{name}_default": parameter.default}
            default = "" if parameter.default is parameter.empty else f" = {name}_default"
            declarations.append(f"{name}: {name}_type{default}")
        source = f"""{"async " * self.is_async}def act({", ".join(declarations)}) -> str:
            "Act."
            received.append(dict(locals()))
            return "done"
        """
        if self.variadic:
            namespace["wraps"] = functools.wraps
            source += f"""\ninner = act\n@wraps(inner)\n{"async " * self.is_async}def act(*rest, **{self.variadic}):
            return {"await " * self.is_async}inner(*rest, **{self.variadic})
            """
        exec(compile(source, "<generated tool>", "exec", dont_inherit=True), namespace)
        function: Callable[..., Any] = namespace["act"]
        return function


@st.composite
def generated_tools(draw: st.DrawFn) -> GeneratedTool:
    """Draw a tool with up to three required parameters, and one whose default the model leaves in place.

    The tool also has a special name, either for one more parameter or for the `**` parameter of a decorator.
    """
    required = {f"value_{index}": item for index, item in enumerate(draw(st.lists(_TYPED, min_size=1, max_size=3)))}
    kind = inspect.Parameter.POSITIONAL_OR_KEYWORD
    parameters = [inspect.Parameter(name, kind, annotation=item.annotation) for name, item in required.items()]
    annotation, default = draw(_DEFAULTS)
    parameters.append(inspect.Parameter("optional", kind, annotation=annotation, default=default))
    sent = {name: item.sent for name, item in required.items()}
    special = draw(_SPECIAL_NAMES)
    if draw(st.booleans()):
        return GeneratedTool(parameters, sent, draw(st.booleans()), variadic=special)
    parameters.append(inspect.Parameter(special, kind, annotation=int, default=1))
    return GeneratedTool(parameters, sent | draw(st.sampled_from([{}, {special: 2}])), draw(st.booleans()))
