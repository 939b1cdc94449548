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


class Request(Struct, Generic[T], frozen=True):
    """The base class of all requests. `T` is the response type."""


def copy_into(kind: type[T], source: object, **others: Any) -> T:
    """Build a response of type `kind` by copying the attributes with matching names from `source`.

    The keyword arguments in `others` add or override fields.
    """
    names: tuple[str, ...] = kind.__struct_fields__  # type: ignore[attr-defined]  # All responses are structs.
    return kind(
        **{name: getattr(source, name) for name in names if name not in others and hasattr(source, name)}, **others
    )
