"""The mapping between a Python call and the named values that voters see."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Collection, Mapping, Sequence
from inspect import Parameter
from typing import Any

from replication.errors import InvalidToolCallError
from replication.permits.values import is_data


class BoundCall:
    """The arguments of one call of a function, by parameter name.

    Args:
        function: The function that will be called. If it wraps another function, its own parameters count, because a
            decorator can add, remove or reorder arguments.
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
