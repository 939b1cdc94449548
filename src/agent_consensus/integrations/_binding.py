"""The mapping between a Python call and the named values that voters see.

A policy refers to arguments by name, but Python code can pass them by position or leave them to a default. For
`def pay(to, amount=5)`, `BoundCall` turns the call `pay("bob")` into `{"to": "bob", "amount": 5}`, and afterward turns
the approved values back into a call. `protect` and the LangChain integration use it.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from inspect import Parameter, Signature
from types import MethodType
from typing import Any, Final

from agent_consensus.errors import InvalidToolCallError
from agent_consensus.values import is_data

_NAMED: Final = (Parameter.POSITIONAL_OR_KEYWORD, Parameter.KEYWORD_ONLY)
VARIADIC: Final = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


class BoundCall:
    """The arguments of one call of a function, by parameter name.

    Args:
        function: The function that will be called. If it wraps another function, its own parameters count, because a
            decorator can add, remove or reorder arguments. See `forwarded_keywords`.
        args: The positional arguments.
        kwargs: The keyword arguments.
        ignore: The named parameters and keywords that voters do not see. Their values reach the function unchanged.
            A name never hides all of `*args` or `**kwargs`.

    Attributes:
        values: The values that the function will receive, with defaults. `*args` is a list unless it is empty, and
            each item of `**kwargs` has its own name. A default that is not data, such as a sentinel, is omitted.

    Raises:
        TypeError: The arguments do not match the function's signature.
        InvalidToolCallError: Two values have the same name.
    """

    def __init__(
        self, function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any], ignore: Collection[str] = ()
    ) -> None:
        self._signature = inspect.signature(function, follow_wrapped=False)
        self._bound = self._signature.bind_partial(*args, **kwargs).arguments
        self._positional = len(args)
        self.values: dict[str, Any] = {}
        for name, parameter in self._signature.parameters.items():
            if parameter.kind is Parameter.VAR_KEYWORD:
                keywords = self._bound.get(name, {})
                if clashes := (self.values.keys() | self._bound.keys() - {name}) & keywords.keys():
                    raise InvalidToolCallError(
                        f"Two arguments are named {min(clashes)!r}. Rename the keyword argument."
                    )
                self.values |= {key: value for key, value in keywords.items() if key not in ignore}
            elif parameter.kind is Parameter.VAR_POSITIONAL:
                if name in self._bound:
                    self.values[name] = list(self._bound[name])
            elif name in ignore:
                continue
            elif name in self._bound:
                self.values[name] = self._bound[name]
            elif is_data(parameter.default):
                self.values[name] = parameter.default

    def arguments(self, approved: Mapping[str, Any]) -> tuple[list[Any], dict[str, Any]]:
        """Return the positional and keyword arguments that pass `approved` in place of `values`."""
        args: list[Any] = []
        kwargs: dict[str, Any] = {}
        for name, parameter in self._signature.parameters.items():
            if parameter.kind is Parameter.VAR_KEYWORD:
                kwargs |= {key: approved.get(key, value) for key, value in self._bound.get(name, {}).items()}
                continue
            if parameter.kind is Parameter.VAR_POSITIONAL:
                args += approved[name] if name in self._bound else ()
                continue
            value = approved.get(name, self._bound.get(name, parameter.default))
            is_positional = parameter.kind is Parameter.POSITIONAL_OR_KEYWORD and len(args) < self._positional
            if is_positional or (parameter.kind is Parameter.POSITIONAL_ONLY and value is not Parameter.empty):
                args.append(value)
            elif name in approved or name in self._bound:
                kwargs[name] = value
        return args, kwargs


def forwarded_keywords(
    function: Callable[..., Any], args: Sequence[Any], kwargs: Mapping[str, Any], ignore: Collection[str]
) -> dict[str, Any] | None:
    """Return the call of a decorator that takes `*args` or `**kwargs` as keywords, with the inner defaults.

    The names come from the function that the decorator wraps. The caller must pass these keywords instead of the
    original arguments: Python then gives each value to the parameter of that name, or raises an error.

    Args:
        function: The function that will be called.
        args: The positional arguments.
        kwargs: The keyword arguments.
        ignore: The parameters that the framework supplies, whose defaults are not added.

    Returns:
        The keywords, or None if `function` is not such a decorator.

    Raises:
        TypeError: The keywords are not a complete call of the decorator and of the function that it wraps.
    """
    signatures = _forwarding_chain(function)
    if len(signatures) == 1:
        return None
    named: dict[str, Parameter] = {}
    for signature in signatures:
        named |= {name: item for name, item in _named_parameters(signature).items() if name not in named}
    positional = [name for name, item in named.items() if item.kind is Parameter.POSITIONAL_OR_KEYWORD][: len(args)]
    if len(positional) < len(args) or not {*kwargs, *ignore}.isdisjoint(positional):
        raise TypeError("a positional argument cannot be passed by keyword")
    keywords = dict(zip(positional, args, strict=True)) | dict(kwargs)
    for signature in signatures:
        for name, parameter in signature.parameters.items():
            if name not in ignore and is_data(parameter.default):
                keywords.setdefault(name, parameter.default)
    # Try the call on each signature, from the outside in. A decorator passes on the keywords that it does not name.
    consumed: set[str] = set()
    for signature in signatures:
        own = _named_parameters(signature).keys()
        signature.bind(**dict.fromkeys((keywords.keys() - consumed) | (own & {*keywords, *ignore})))
        consumed |= own
    return keywords


def _named_parameters(signature: Signature) -> dict[str, Parameter]:
    return {name: parameter for name, parameter in signature.parameters.items() if parameter.kind in _NAMED}


def _forwarding_chain(function: Callable[..., Any]) -> list[Signature]:
    """Return the signatures from `function` inwards, up to the first that names all of its parameters."""
    signature = inspect.signature(function, follow_wrapped=False)
    is_variadic = any(parameter.kind in VARIADIC for parameter in signature.parameters.values())
    inner = _wrapped_by(function) if is_variadic else None
    return [signature] if inner is None else [signature, *_forwarding_chain(inner)]


def _wrapped_by(function: Callable[..., Any]) -> Callable[..., Any] | None:
    """Return the function that a decorator wraps, with the same receiver or partial arguments."""
    if isinstance(function, MethodType):
        inner = _wrapped_by(function.__func__)
        return None if inner is None else MethodType(inner, function.__self__)
    if isinstance(function, partial):
        inner = _wrapped_by(function.func)
        return None if inner is None else partial(inner, *function.args, **function.keywords)
    return getattr(function, "__wrapped__", None)
