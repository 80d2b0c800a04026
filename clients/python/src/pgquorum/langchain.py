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

__all__ = ["EmbedderOfCollection", "PgquorumVectorStore"]


class EmbedderOfCollection(Embeddings):
    """Passed instead of a model if the collection has an embedder. pgquorum then embeds all texts."""

    def embed_documents(self, texts: list[str]) -> list[list[float]]:
        raise TypeError("the collection embeds the texts, so no vector is made here")

    def embed_query(self, text: str) -> list[float]:
        return self.embed_documents([text])[0]


class PgquorumVectorStore(VectorStore):
    """Keeps each document as a row. Its text is a field of the metadata, beside the metadata of the document.

    Searches take the arguments of `vectors.search`, such as `filter` and `recall`. A greater score is better.
    A score says how near the vectors are, also with `text_search`, which decides only the matches and their order.

    Args:
        embedding: A model, or `EmbedderOfCollection()`.
        collection: The name of a collection, or an alias.
        client: A client of either kind. Default: one for `PGQUORUM_URL`.
        create: Whether the first write creates the collection. A dictionary has arguments for `collections.put`.
        text_search: A language of Postgres, such as `english`. Searches then look for the words of the query too.
        text_field: The field of the metadata that has the text. Default: with `EmbedderOfCollection` that of the
            embedder, or else `page_content`.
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
        text_field: str | None = None,
        consistency: api.Consistency | None = None,
    ) -> None:
        self._has_model = not isinstance(embedding, EmbedderOfCollection)
        embedder = {} if self._has_model or isinstance(create, bool) else create.get("embedder", {})
        self._text_field: str = text_field or embedder.get("field") or "page_content"
        self._text_column: str | None = None
        self._knows_text = self._has_model or text_field is not None
        definition = definition_of(create, self._text_field, text_search)
        if definition is not None and not self._has_model:
            definition = {**definition, "embedder": {"field": self._text_field, **embedder}}
        state = StoreState(collection, definition, consistency)
        self.client, self._store, self._async_store = stores_of(client, state)
        self._embedding = embedding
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
        self._find_text()
        ids, metadata = self._rows(texts, metadatas, ids)
        self._store.add(ids, self._embedding.embed_documents(texts) if texts and self._has_model else None, metadata)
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
        await self._afind_text()
        ids, metadata = self._rows(texts, metadatas, ids)
        embeddings = await self._embedding.aembed_documents(texts) if texts and self._has_model else None
        await self._async_store.add(ids, embeddings, metadata)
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
        self._find_text()
        return [self._document(row) for row in self._store.get(ids)]

    async def aget_by_ids(self, ids: Sequence[str], /) -> list[Document]:
        await self._afind_text()
        return [self._document(row) for row in await self._async_store.get(ids)]

    def similarity_search(self, query: str, k: int = 4, **kwargs: Any) -> list[Document]:
        return [document for document, _ in self.similarity_search_with_score(query, k, **kwargs)]

    async def asimilarity_search(self, query: str, k: int = 4, **kwargs: Any) -> list[Document]:
        return [document for document, _ in await self.asimilarity_search_with_score(query, k, **kwargs)]

    def similarity_search_with_score(self, query: str, k: int = 4, **kwargs: Any) -> list[tuple[Document, float]]:
        return self._scored(self._search(self._embed(query), {"k": k, **self._words(query), **kwargs}))

    async def asimilarity_search_with_score(
        self, query: str, k: int = 4, **kwargs: Any
    ) -> list[tuple[Document, float]]:
        return self._scored(await self._asearch(await self._aembed(query), {"k": k, **self._words(query), **kwargs}))

    def similarity_search_by_vector(self, embedding: list[float], k: int = 4, **kwargs: Any) -> list[Document]:
        return [self._document(match) for match in self._search(embedding, {"k": k, **kwargs})]

    async def asimilarity_search_by_vector(self, embedding: list[float], k: int = 4, **kwargs: Any) -> list[Document]:
        return [self._document(match) for match in await self._asearch(embedding, {"k": k, **kwargs})]

    def max_marginal_relevance_search(
        self, query: str, k: int = 4, fetch_k: int = 20, lambda_mult: float = 0.5, **kwargs: Any
    ) -> list[Document]:
        embedding, options = self._embed(query), _candidates(fetch_k, {**self._words(query), **kwargs})
        return self._diverse(embedding, self._search(embedding, options), k, lambda_mult)

    async def amax_marginal_relevance_search(
        self, query: str, k: int = 4, fetch_k: int = 20, lambda_mult: float = 0.5, **kwargs: Any
    ) -> list[Document]:
        embedding, options = await self._aembed(query), _candidates(fetch_k, {**self._words(query), **kwargs})
        return self._diverse(embedding, await self._asearch(embedding, options), k, lambda_mult)

    def max_marginal_relevance_search_by_vector(
        self, embedding: list[float], k: int = 4, fetch_k: int = 20, lambda_mult: float = 0.5, **kwargs: Any
    ) -> list[Document]:
        return self._diverse(embedding, self._search(embedding, _candidates(fetch_k, kwargs)), k, lambda_mult)

    async def amax_marginal_relevance_search_by_vector(
        self, embedding: list[float], k: int = 4, fetch_k: int = 20, lambda_mult: float = 0.5, **kwargs: Any
    ) -> list[Document]:
        return self._diverse(embedding, await self._asearch(embedding, _candidates(fetch_k, kwargs)), k, lambda_mult)

    def _embed(self, query: str) -> list[float] | None:
        return self._embedding.embed_query(query) if self._has_model else None

    async def _aembed(self, query: str) -> list[float] | None:
        return await self._embedding.aembed_query(query) if self._has_model else None

    def _search(self, embedding: list[float] | None, options: Mapping[str, Any]) -> Sequence[api.Match]:
        self._find_text()
        return self._store.search(embedding, options)

    async def _asearch(self, embedding: list[float] | None, options: Mapping[str, Any]) -> Sequence[api.Match]:
        await self._afind_text()
        return await self._async_store.search(embedding, options)

    def _find_text(self) -> None:
        if not self._knows_text:
            self._use_text_of(self._store.definition())

    async def _afind_text(self) -> None:
        if not self._knows_text:
            self._use_text_of(await self._async_store.definition())

    def _use_text_of(self, definition: api.CollectionDefinition | None) -> None:
        if definition is None:
            return
        if "embedder" in definition:
            self._text_field = definition["embedder"].get("field", self._text_field)
            self._text_column = definition["embedder"].get("column")
        self._knows_text = True

    def _scored(self, matches: Sequence[api.Match]) -> list[tuple[Document, float]]:
        """With words, `score` is a rank. LangChain compares scores with thresholds, so it gets that of the vectors."""
        return [
            (self._document(match), match.get("vectorScore", 0.0 if match["distance"] is None else match["score"]))
            for match in matches
        ]

    def _select_relevance_score_fn(self) -> Any:
        # A score is already greater for a nearer vector. LangChain wants it between 0 and 1.
        return lambda score: min(1.0, max(0.0, score))

    def _words(self, query: str) -> dict[str, str]:
        return {"text": query} if not self._has_model or (self._is_hybrid and query.strip()) else {}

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

    def _document(self, row: Mapping[str, Any]) -> Document:
        metadata = {**(row.get("metadata") or {}), **row.get("columns", {})}
        text = metadata.pop(self._text_column or self._text_field, None)
        return Document(id=row["id"], page_content=text if isinstance(text, str) else "", metadata=metadata)

    def _diverse(
        self, embedding: list[float] | None, found: Sequence[api.Match], k: int, weight: float
    ) -> list[Document]:
        matches = [match for match in found if match.get("embedding") is not None]
        candidates = [np.asarray(match["embedding"]).tolist() for match in matches]
        if not candidates:
            return []
        # If the collection has embedded the query, the best match stands for it.
        query = np.array(candidates[0] if embedding is None else embedding)
        return [self._document(matches[at]) for at in maximal_marginal_relevance(query, candidates, weight, k)]


def _candidates(count: int, options: Mapping[str, Any]) -> dict[str, Any]:
    return {**options, "k": count, "include": ["embedding", "metadata"]}


def _is_by_ids(ids: list[str] | None, options: Mapping[str, Any]) -> bool:
    if (ids is None) == (not options.get("filter") and not options.get("all")):
        raise ValueError("delete needs either ids, or a filter, or all=True")
    return ids is not None
