"""The results of methods that are written by hand, where the API has no type for them."""

from typing import Any, Literal, NamedTuple, NotRequired, TypedDict

from numpy.typing import NDArray

from . import types as api


class Arrays(NamedTuple):
    """Rows as columns, in the order in which `vectors.upload` takes them."""

    ids: list[str]
    embeddings: NDArray[Any]
    metadata: list[dict[str, Any]]


class Deleted(TypedDict):
    count: int
    """The number of rows that were there."""
    results: list[api.WrittenItem | api.FailedItem]
    """One for each id. That of an id without a row has the error `vector_not_found`."""
    token: str | None


class Readiness(TypedDict):
    ready: bool
    reasons: list[str]
    """Why the gateway is not ready."""


class ClusterEvent(api.EventData):
    id: str


class Change(api.ChangeData):
    position: str | None
    """The position from which the stream can continue. Only the last change of a transaction has one."""
    version: NotRequired[Any]
    seen: NotRequired[Any]
    crdt: NotRequired[Any]
    conflicts: NotRequired[Any]


class Clear(TypedDict):
    """The copy must be emptied, and its stored position deleted. All rows follow."""

    op: Literal["clear"]


class ChangedTransaction(TypedDict):
    """The changes that one transaction made in one collection."""

    origin: str
    changes: list[Change]
    position: str | None
    """The position from which the stream can continue. None if more of this transaction follows."""
    rowByRow: str | None
    """Why these changes are not exactly one transaction as it was committed. None if they are."""
