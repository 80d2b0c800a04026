# `npm run generate` makes this file from _async/store.py.
"""A collection as the stores for LangChain and LlamaIndex use it.

The first write creates the collection, and until then it counts as empty. A read sees the last write.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any, TypeVar

import numpy as np

from .. import types as api
from .._error import error_of
from .._store import StoreState
from ..errors import CollectionExists, CollectionNotFound, InvalidToken
from .client import Client

T = TypeVar("T")

# More rows than this are imported, and more ids are split.
BATCH = 500


class Store:
    def __init__(self, client: Client, state: StoreState) -> None:
        self._client = client
        self._state = state

    def add(
        self, ids: Sequence[str], embeddings: Sequence[Sequence[float]] | None, metadata: Sequence[Mapping[str, Any]]
    ) -> None:
        """Without `embeddings`, the collection embeds the texts."""
        state = self._state
        vectors: Sequence[Mapping[str, Any]] = [{}] * len(ids)
        if embeddings is not None:
            vectors = [{"embedding": np.asarray(embedding, np.float32)} for embedding in embeddings]
        # If an id comes twice, the last one wins.
        items: dict[str, Any] = {
            id: {"id": id, **vector, "metadata": fields}
            for id, vector, fields in zip(ids, vectors, metadata, strict=True)
        }
        if not items:
            return
        try:
            self._write(list(items.values()))
        except CollectionNotFound:
            if state.definition is None:
                raise
            dimension = None if embeddings is None else len(embeddings[0])
            with suppress(CollectionExists):
                definition: dict[str, Any] = {"dimension": dimension, **state.definition}
                self._client.collections.put(state.collection, **definition)
            self._write(list(items.values()))

    def _write(self, items: Sequence[Any]) -> None:
        vectors, state = self._client.vectors, self._state
        # An import has more time than an upsert, which a slow model needs.
        if len(items) <= BATCH and "embedding" in items[0]:
            state.token = (vectors.upsert(state.collection, items, consistency=state.consistency))["token"]
        else:
            state.token = (vectors.import_(state.collection, items, consistency=state.consistency)).get("token")

    def definition(self) -> api.CollectionDefinition | None:
        """None if the collection does not exist yet."""
        with suppress(*self._missing):
            return (self._client.collections.get(self._state.collection))["definition"]
        return None

    def delete(self, ids: Sequence[str]) -> None:
        vectors, state = self._client.vectors, self._state
        with suppress(*self._missing):
            for part in _parts(ids):
                deleted = vectors.delete_all(state.collection, part, consistency=state.consistency)
                state.token = deleted["token"] or state.token

    def delete_where(self, filter: Mapping[str, Any] | None, all: bool = False) -> None:
        vectors, state = self._client.vectors, self._state
        with suppress(*self._missing):
            answer = vectors.delete_where(state.collection, filter, all=all, consistency=state.consistency)
            if "job" in answer:
                self._client.jobs.wait(answer)
            else:
                state.token = answer["token"] or state.token

    def get(self, ids: Sequence[str]) -> list[api.StoredVector]:
        """Leaves out the ids without a row."""
        vectors, collection = self._client.vectors, self._state.collection
        found = []
        for part in _parts(ids):
            for item in self._read(lambda token: vectors.get_all(collection, part, token=token)) or ():
                if "error" not in item:
                    found.append(item)
                elif item["error"]["code"] != "vector_not_found":
                    raise error_of(item["error"])
        return found

    def where(self, filter: Mapping[str, Any] | None) -> list[api.ListedVector]:
        def read(token: str | None) -> list[api.ListedVector]:
            rows = self._client.vectors.all(
                self._state.collection, filter=filter, include=["embedding", "metadata"], limit=BATCH, token=token
            )
            return [row for row in rows]

        return self._read(read) or []

    def search(self, embedding: Sequence[float] | None, options: Mapping[str, Any]) -> Sequence[api.Match]:
        """`options` are arguments of `vectors.search`. With an embedding, each score is that of the vectors alone."""
        vectors, state = self._client.vectors, self._state
        array = None if embedding is None else np.asarray(embedding, np.float32)
        answer = self._read(
            lambda token: vectors.search(state.collection, array, **{"token": token, **options})
        )
        matches = [] if answer is None else answer["matches"]
        if array is not None and options.get("text"):
            # The gateway's score is a rank then. The frameworks compare scores with thresholds.
            return [{**match, "score": match.get("vectorScore", 0.0)} for match in matches]
        return matches

    def _read(self, read: Callable[[str | None], T]) -> T | None:
        with suppress(*self._missing):
            try:
                return read(self._state.token)
            except InvalidToken:
                # The name is an alias, and stands for another collection now.
                self._state.token = None
                return read(None)
        return None

    @property
    def _missing(self) -> list[type[Exception]]:
        return [] if self._state.definition is None else [CollectionNotFound]


def _parts(ids: Sequence[str]) -> list[list[str]]:
    if isinstance(ids, str):
        raise TypeError("ids must be a list of texts, not one text")
    unique = list(dict.fromkeys(ids))
    return [unique[at : at + BATCH] for at in range(0, len(unique), BATCH)]
