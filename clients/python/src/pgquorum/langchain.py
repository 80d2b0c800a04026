"""A vector store for LangChain. It needs the extra `langchain`."""

from __future__ import annotations

import uuid
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Self

import numpy as np
from langchain_core.documents import Document
from langchain_core.embeddings import Embeddings
from langchain_core.vectorstores import VectorStore
from langchain_core.vectorstores.utils import maximal_marginal_relevance

from . import AsyncClient, Client
from . import types as api
from ._store import StoreState, definition_of
from ._stores import stores_of

__all__ = ["PgquorumVectorStore"]


class PgquorumVectorStore(VectorStore):
    """Keeps each document as a row. Its text is a field of the metadata, beside the metadata of the document.

    Searches take the arguments of `vectors.search`, such as `filter` and `recall`. A greater score is better.
    A score says how near the vectors are, also with `text_search`, which decides only the matches and their order.

    Args:
        collection: The name of a collection, or an alias.
        client: A client of either kind. Default: one for `PGQUORUM_URL`.
        create: Whether the first write creates the collection. A dictionary has arguments for `collections.put`.
        text_search: A language of Postgres, such as `english`. Searches then look for the words of the query too.
        text_field: The field of the metadata that has the text.
        consistency: The level of writes.
    """

    def __init__(
        self,
        embedding: Embeddings,
        collection: str,
        *,
        client: Client | AsyncClient | None = None,
        create: bool | Mapping[str, Any] = True,
        text_search: str | None = None,
        text_field: str = "page_content",
        consistency: api.Consistency | None = None,
    ) -> None:
        state = StoreState(collection, definition_of(create, text_field, text_search), consistency)
        self.client, self._store, self._async_store = stores_of(client, state)
        self._embedding = embedding
        self._text_field = text_field
        self._is_hybrid = text_search is not None

    @property
    def embeddings(self) -> Embeddings:
        return self._embedding

    @classmethod
    def from_texts(
        cls,
        texts: list[str],
        embedding: Embeddings,
        metadatas: list[dict[str, Any]] | None = None,
        *,
        ids: list[str] | None = None,
        **kwargs: Any,
    ) -> Self:
        store = cls(embedding, **kwargs)
        store.add_texts(texts, metadatas, ids=ids)
        return store

    @classmethod
    async def afrom_texts(
        cls,
        texts: list[str],
        embedding: Embeddings,
        metadatas: list[dict[str, Any]] | None = None,
        *,
        ids: list[str] | None = None,
        **kwargs: Any,
    ) -> Self:
        store = cls(embedding, **kwargs)
        await store.aadd_texts(texts, metadatas, ids=ids)
        return store

    def add_texts(
        self,
        texts: Iterable[str],
        metadatas: list[dict[str, Any]] | None = None,
        *,
        ids: list[str] | None = None,
        **kwargs: Any,
    ) -> list[str]:
        texts = list(texts)
        ids, metadata = self._rows(texts, metadatas, ids)
        self._store.add(ids, self._embedding.embed_documents(texts) if texts else [], metadata)
        return ids

    async def aadd_texts(
        self,
        texts: Iterable[str],
        metadatas: list[dict[str, Any]] | None = None,
        *,
        ids: list[str] | None = None,
        **kwargs: Any,
    ) -> list[str]:
        texts = list(texts)
        ids, metadata = self._rows(texts, metadatas, ids)
        await self._async_store.add(ids, await self._embedding.aembed_documents(texts) if texts else [], metadata)
        return ids

    def delete(self, ids: list[str] | None = None, **kwargs: Any) -> bool:
        """Deletes the documents with these ids, or those that pass `filter`. All of them need `all=True`."""
        if _is_by_ids(ids, kwargs):
            self._store.delete(ids or [])
        else:
            self._store.delete_where(kwargs.get("filter"), kwargs.get("all", False))
        return True

    async def adelete(self, ids: list[str] | None = None, **kwargs: Any) -> bool:
        if _is_by_ids(ids, kwargs):
            await self._async_store.delete(ids or [])
        else:
            await self._async_store.delete_where(kwargs.get("filter"), kwargs.get("all", False))
        return True

    def get_by_ids(self, ids: Sequence[str], /) -> list[Document]:
        return [self._document(row) for row in self._store.get(ids)]

    async def aget_by_ids(self, ids: Sequence[str], /) -> list[Document]:
        return [self._document(row) for row in await self._async_store.get(ids)]

    def similarity_search(self, query: str, k: int = 4, **kwargs: Any) -> list[Document]:
        return [document for document, _ in self.similarity_search_with_score(query, k, **kwargs)]

    async def asimilarity_search(self, query: str, k: int = 4, **kwargs: Any) -> list[Document]:
        return [document for document, _ in await self.asimilarity_search_with_score(query, k, **kwargs)]

    def similarity_search_with_score(self, query: str, k: int = 4, **kwargs: Any) -> list[tuple[Document, float]]:
        matches = self._store.search(self._embedding.embed_query(query), {"k": k, **self._words(query), **kwargs})
        return [(self._document(match), match["score"]) for match in matches]

    async def asimilarity_search_with_score(
        self, query: str, k: int = 4, **kwargs: Any
    ) -> list[tuple[Document, float]]:
        embedding = await self._embedding.aembed_query(query)
        matches = await self._async_store.search(embedding, {"k": k, **self._words(query), **kwargs})
        return [(self._document(match), match["score"]) for match in matches]

    def similarity_search_by_vector(self, embedding: list[float], k: int = 4, **kwargs: Any) -> list[Document]:
        return [self._document(match) for match in self._store.search(embedding, {"k": k, **kwargs})]

    async def asimilarity_search_by_vector(self, embedding: list[float], k: int = 4, **kwargs: Any) -> list[Document]:
        return [self._document(match) for match in await self._async_store.search(embedding, {"k": k, **kwargs})]

    def max_marginal_relevance_search(
        self, query: str, k: int = 4, fetch_k: int = 20, lambda_mult: float = 0.5, **kwargs: Any
    ) -> list[Document]:
        embedding, options = self._embedding.embed_query(query), {**self._words(query), **kwargs}
        return self.max_marginal_relevance_search_by_vector(embedding, k, fetch_k, lambda_mult, **options)

    async def amax_marginal_relevance_search(
        self, query: str, k: int = 4, fetch_k: int = 20, lambda_mult: float = 0.5, **kwargs: Any
    ) -> list[Document]:
        embedding, options = await self._embedding.aembed_query(query), {**self._words(query), **kwargs}
        return await self.amax_marginal_relevance_search_by_vector(embedding, k, fetch_k, lambda_mult, **options)

    def max_marginal_relevance_search_by_vector(
        self, embedding: list[float], k: int = 4, fetch_k: int = 20, lambda_mult: float = 0.5, **kwargs: Any
    ) -> list[Document]:
        matches = self._store.search(embedding, {**kwargs, "k": fetch_k, "include": ["embedding", "metadata"]})
        return self._diverse(embedding, matches, k, lambda_mult)

    async def amax_marginal_relevance_search_by_vector(
        self, embedding: list[float], k: int = 4, fetch_k: int = 20, lambda_mult: float = 0.5, **kwargs: Any
    ) -> list[Document]:
        options = {**kwargs, "k": fetch_k, "include": ["embedding", "metadata"]}
        return self._diverse(embedding, await self._async_store.search(embedding, options), k, lambda_mult)

    def _select_relevance_score_fn(self) -> Any:
        # A score is already greater for a nearer vector. LangChain wants it between 0 and 1.
        return lambda score: min(1.0, max(0.0, score))

    def _words(self, query: str) -> dict[str, str]:
        return {"text": query} if self._is_hybrid and query.strip() else {}

    def _rows(
        self, texts: list[str], metadatas: list[dict[str, Any]] | None, ids: list[str] | None
    ) -> tuple[list[str], list[dict[str, Any]]]:
        """It runs before the model does, so that a mistake costs no embeddings."""
        for name, given in [("ids", ids), ("metadatas", metadatas)]:
            if given and len(given) != len(texts):
                raise ValueError(f"there are {len(texts)} texts, but {len(given)} {name}")
        metadatas = metadatas or [{}] * len(texts)
        if any(self._text_field in fields for fields in metadatas):
            raise ValueError(f"a document has the metadata {self._text_field!r}: choose another text_field")
        metadata = [{**fields, self._text_field: text} for text, fields in zip(texts, metadatas)]
        return [id or str(uuid.uuid4()) for id in ids or [""] * len(texts)], metadata

    def _document(self, row: api.Match | api.StoredVector) -> Document:
        metadata = dict(row.get("metadata") or {})
        return Document(id=row["id"], page_content=metadata.pop(self._text_field, ""), metadata=metadata)

    def _diverse(self, embedding: list[float], matches: Sequence[api.Match], k: int, weight: float) -> list[Document]:
        candidates = [np.asarray(match["embedding"]).tolist() for match in matches]
        chosen = maximal_marginal_relevance(np.array(embedding), candidates, weight, k)
        return [self._document(matches[at]) for at in chosen]


def _is_by_ids(ids: list[str] | None, options: Mapping[str, Any]) -> bool:
    if (ids is None) == (not options.get("filter") and not options.get("all")):
        raise ValueError("delete needs either ids, or a filter, or all=True")
    return ids is not None
