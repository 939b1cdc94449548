"""The base class of requests, and the field types and helpers that several services share."""

from __future__ import annotations

from typing import Annotated, Any, Final, Generic, TypeVar

from msgspec import Meta, Struct

from replication._util.limits import MAX_PAGE_SIZE

T = TypeVar("T")

MAX_DURATION_MS: Final = 10 * 365 * 24 * 3600 * 1000
"""The longest voting window or expiry in a request (ten years). A larger value is probably in the wrong unit."""

PageSize = Annotated[int, Meta(ge=0, le=MAX_PAGE_SIZE)]

AgentNames = Annotated[tuple[Annotated[str, Meta(max_length=257)], ...], Meta(max_length=MAX_PAGE_SIZE)]

Duration = Annotated[int, Meta(ge=0, le=MAX_DURATION_MS)]

_copied_names: Final[dict[tuple[object, ...], list[str]]] = {}
"""The attributes that `copy_into` copies. There is one item for each call in the source code."""


class Request(Struct, Generic[T], frozen=True):
    """The base class of all requests. `T` is the response type."""


def copy_into(kind: type[T], source: object, **others: Any) -> T:
    """Build a response of type `kind` by copying the attributes with matching names from `source`.

    The keyword arguments in `others` add or override fields.
    """
    key = kind, type(source), *others
    if key not in _copied_names:
        names: tuple[str, ...] = kind.__struct_fields__  # type: ignore[attr-defined]  # All responses are structs.
        _copied_names[key] = [name for name in names if name not in others and hasattr(source, name)]
    for name in _copied_names[key]:
        others[name] = getattr(source, name)
    return kind(**others)
