"""What the synchronous and the asynchronous half of a vector store share."""

from collections.abc import Mapping
from dataclasses import dataclass
from time import monotonic
from typing import Any

from . import types as api

# A token makes reads wait for a write. By this time every node that is well has it.
TOKEN_SECONDS = 60


@dataclass
class StoreState:
    collection: str
    definition: Mapping[str, Any] | None
    """Arguments of `collections.put`. None if the store must not create its collection."""
    consistency: api.Consistency | None
    _written: tuple[str | None, float] = (None, 0)

    @property
    def token(self) -> str | None:
        """The token of the last write, for as long as it matters."""
        token, until = self._written
        return token if monotonic() < until else None

    @token.setter
    def token(self, token: str | None) -> None:
        self._written = (token, monotonic() + TOKEN_SECONDS)


def definition_of(
    create: bool | Mapping[str, Any], text_field: str, text_search: str | None
) -> Mapping[str, Any] | None:
    if create is False:
        return None
    text = {} if text_search is None else {"text_search": {"field": text_field, "language": text_search}}
    return {**text, **({} if create is True else create)}
