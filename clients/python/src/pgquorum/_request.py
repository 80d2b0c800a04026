"""A request as it is sent, and whether it may be sent again. Nothing here waits, so both clients use it."""

import enum
import json
import uuid
from collections.abc import Mapping, Sequence
from typing import Any, Final, Literal, Protocol, TypeAlias, TypedDict
from urllib.parse import quote

import numpy as np

from . import types as api
from ._embeddings import converted, received, sent
from ._error import items_failed
from .errors import InvalidRequest, UnexpectedAnswer


class Unset(enum.Enum):
    UNSET = "UNSET"

    def __repr__(self) -> str:
        return "UNSET"


UNSET: Final = Unset.UNSET
"""Leaves out an argument for which None is a value."""


class HeldLease(Protocol):
    @property
    def resource(self) -> str: ...
    @property
    def epoch(self) -> str: ...


Fence: TypeAlias = HeldLease | tuple[str, str]
"""A lease, or its resource and its epoch."""


class CommitOptions(TypedDict, total=False):
    consistency: api.Consistency | None
    copies: int | None
    zones: int | None
    timeout_ms: int | None
    on_timeout: Literal["fail", "degrade"] | None
    lease: Fence | None
    idempotency_key: str | None


class WriteOptions(CommitOptions, total=False):
    coordinator: Literal["primary", "nearest"] | None
    is_retry: bool | None


def new_key() -> str:
    return uuid.uuid4().hex


def json_bytes(value: Any) -> bytes:
    """Refuses what JSON cannot express, such as NaN. As null, it would change the meaning of a filter or a patch."""
    try:
        return json.dumps(value, default=_plain, allow_nan=False, ensure_ascii=False, separators=(",", ":")).encode()
    except (TypeError, ValueError) as cause:
        raise InvalidRequest(f"the request cannot be written as JSON: {cause}") from cause


def _plain(value: Any) -> Any:
    if isinstance(value, np.ndarray | np.generic) and value.dtype.kind in "biufUO":
        return value.tolist()
    if isinstance(value, Mapping):
        return dict(value)
    if isinstance(value, uuid.UUID):
        return str(value)
    raise TypeError(f"it has a value of the type {type(value).__name__}")


def parsed(text: bytes) -> Any:
    try:
        return json.loads(text)
    except ValueError as cause:
        raise UnexpectedAnswer("the answer is not valid JSON") from cause


def _segment(value: object) -> str:
    """Three texts change the path even if they are encoded. A DELETE could then remove more than intended."""
    if value is None or str(value) in ("", ".", ".."):
        raise InvalidRequest(f"{value!r} cannot be part of a URL: use get_all, delete_all or upsert for such an id")
    return quote(str(value), safe="")


def _text(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)


def _given(fields: Mapping[str, Any] | None, nullable: Sequence[str] = ()) -> dict[str, Any]:
    pairs = (fields or {}).items()
    return {name: value for name, value in pairs if value is not UNSET and (value is not None or name in nullable)}


class Request:
    """
    Args:
        nullable: The fields of the body for which None is sent as null. Otherwise it leaves a field out.
        sends: The paths of the embeddings in the body.
        receives: The paths of the embeddings in the answer.
        repeat: `always` if a second request has no further effect. `refused` if it may only be repeated after a busy
            gateway has refused it. A request that takes an idempotency key gets one, and so becomes `always`.
        waits_ms: How long the gateway may take, unless the request names a time.
        has_items: The answer has a result for each item, which may be an error.
    """

    def __init__(
        self,
        method: str,
        path: str,
        *,
        params: Mapping[str, object] | None = None,
        query: Mapping[str, Any] | None = None,
        headers: Mapping[str, Any] | None = None,
        body: Mapping[str, Any] | None = None,
        lines: bytes | None = None,
        nullable: Sequence[str] = (),
        sends: Sequence[str] = (),
        receives: Sequence[str] = (),
        repeat: Literal["always", "refused", "never"] = "refused",
        waits_ms: int = 0,
        has_items: bool = False,
    ) -> None:
        self.method = method
        self.path = path.format_map({name: _segment(value) for name, value in (params or {}).items()})
        self.query = {name: _text(value) for name, value in _given(query).items()}
        self.repeat = repeat
        self.content = lines
        self._receives = receives
        self._has_items = has_items
        self._headers = dict(headers or {})
        if lines is not None:
            self._headers["Content-Type"] = "application/x-ndjson"
        if body is not None:
            self._headers["Content-Type"] = "application/json"
            self.content = json_bytes(converted(_given(body, nullable), sends, sent))
        if (lease := self._headers.get("Lease")) is not None:
            resource, epoch = lease if isinstance(lease, tuple) else (lease.resource, lease.epoch)
            self._headers["Lease"] = f"{resource};{epoch}"
        if "Idempotency-Key" in self._headers and repeat == "refused":
            self.repeat = "always"
            if self._headers["Idempotency-Key"] is None:
                self._headers["Idempotency-Key"] = new_key()
                # Only a key that the client has made is known to be new.
                self._mark(False)
        fields = _given({**(query or {}), **(body or {})})
        self.waits_ms: float = max(waits_ms, fields.get("timeoutMs", 0), fields.get("waitMs", 0))

    def __str__(self) -> str:
        return f"{self.method} {self.path}"

    @property
    def headers(self) -> dict[str, str]:
        return {name: _text(value) for name, value in _given(self._headers).items()}

    def mark_as_retry(self) -> None:
        """The gateway then asks all nodes for the idempotency key, and not only the one that would write."""
        self._mark(True)

    def answer_of(self, text: bytes) -> Any:
        if not text:
            return None
        answer = converted(parsed(text), self._receives, received)
        if self._has_items and (failed := [one for one in answer.get("results", ()) if "error" in one]):
            raise items_failed(failed, len(failed), answer)
        return answer

    def _mark(self, is_retry: bool) -> None:
        if "Idempotency-Retry" in self._headers:
            self._headers["Idempotency-Retry"] = is_retry
