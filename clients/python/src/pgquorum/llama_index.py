"""A vector store for LlamaIndex. It needs the extra `llama-index`."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from llama_index.core.bridge.pydantic import PrivateAttr
from llama_index.core.schema import BaseNode, MetadataMode, TextNode
from llama_index.core.vector_stores.types import (
    BasePydanticVectorStore,
    FilterCondition,
    FilterOperator,
    MetadataFilter,
    MetadataFilters,
    VectorStoreQuery,
    VectorStoreQueryMode,
    VectorStoreQueryResult,
)
from llama_index.core.vector_stores.utils import metadata_dict_to_node, node_to_metadata_dict

from . import AsyncClient, Client
from . import types as api
from ._async.store import AsyncStore
from ._store import StoreState, definition_of
from ._stores import stores_of
from ._sync.store import Store

__all__ = ["PgquorumVectorStore"]

Filter = dict[str, Any]


class PgquorumVectorStore(BasePydanticVectorStore):
    """Keeps each node as a row, with its text and its metadata.

    A retriever passes its `vector_store_kwargs` to `vectors.search`, for example `recall`.

    Args:
        collection: The name of a collection, or an alias.
        client: A client of either kind. Default: one for `PGQUORUM_URL`.
        create: Whether the first write creates the collection. A dictionary has arguments for `collections.put`.
        text_search: A language of Postgres, such as `english`. The modes `hybrid` and `text_search` need it.
        text_field: The field of the metadata that has the text.
        consistency: The level of writes.
    """

    stores_text: bool = True

    _client: Client = PrivateAttr()
    _store: Store = PrivateAttr()
    _async_store: AsyncStore = PrivateAttr()
    _text_field: str = PrivateAttr()

    def __init__(
        self,
        collection: str,
        *,
        client: Client | AsyncClient | None = None,
        create: bool | Mapping[str, Any] = True,
        text_search: str | None = None,
        text_field: str = "_node_text",
        consistency: api.Consistency | None = None,
    ) -> None:
        super().__init__(stores_text=True)
        state = StoreState(collection, definition_of(create, text_field, text_search), consistency)
        self._client, self._store, self._async_store = stores_of(client, state)
        self._text_field = text_field

    @classmethod
    def class_name(cls) -> str:
        return "PgquorumVectorStore"

    @property
    def client(self) -> Client:
        return self._client

    def add(self, nodes: Sequence[BaseNode], **kwargs: Any) -> list[str]:
        ids = [node.node_id for node in nodes]
        self._store.add(ids, [node.get_embedding() for node in nodes], [self._metadata(node) for node in nodes])
        return ids

    async def async_add(self, nodes: Sequence[BaseNode], **kwargs: Any) -> list[str]:
        ids, embeddings = [node.node_id for node in nodes], [node.get_embedding() for node in nodes]
        await self._async_store.add(ids, embeddings, [self._metadata(node) for node in nodes])
        return ids

    def delete(self, ref_doc_id: str, **delete_kwargs: Any) -> None:
        self._store.delete_where({"ref_doc_id": {"$eq": ref_doc_id}})

    async def adelete(self, ref_doc_id: str, **delete_kwargs: Any) -> None:
        await self._async_store.delete_where({"ref_doc_id": {"$eq": ref_doc_id}})

    def delete_nodes(
        self, node_ids: list[str] | None = None, filters: MetadataFilters | None = None, **delete_kwargs: Any
    ) -> None:
        """Deletes the nodes that have one of the ids and pass the filters. Without both it deletes nothing."""
        if _filter_of(filters):
            self._store.delete_where(_chosen(node_ids, filters))
        else:
            self._store.delete(node_ids or [])

    async def adelete_nodes(
        self, node_ids: list[str] | None = None, filters: MetadataFilters | None = None, **delete_kwargs: Any
    ) -> None:
        if _filter_of(filters):
            await self._async_store.delete_where(_chosen(node_ids, filters))
        else:
            await self._async_store.delete(node_ids or [])

    def clear(self) -> None:
        self._store.delete_where(None, all=True)

    async def aclear(self) -> None:
        await self._async_store.delete_where(None, all=True)

    def get_nodes(self, node_ids: list[str] | None = None, filters: MetadataFilters | None = None) -> list[BaseNode]:
        if node_ids is not None and not _filter_of(filters):
            return [self._node(row) for row in self._store.get(node_ids)]
        return [self._node(row) for row in self._store.where(_chosen(node_ids, filters))]

    async def aget_nodes(
        self, node_ids: list[str] | None = None, filters: MetadataFilters | None = None
    ) -> list[BaseNode]:
        if node_ids is not None and not _filter_of(filters):
            return [self._node(row) for row in await self._async_store.get(node_ids)]
        return [self._node(row) for row in await self._async_store.where(_chosen(node_ids, filters))]

    def query(self, query: VectorStoreQuery, **kwargs: Any) -> VectorStoreQueryResult:
        return self._result(self._store.search(*_search_of(query, kwargs)))

    async def aquery(self, query: VectorStoreQuery, **kwargs: Any) -> VectorStoreQueryResult:
        return self._result(await self._async_store.search(*_search_of(query, kwargs)))

    def _metadata(self, node: BaseNode) -> dict[str, Any]:
        return {**node_to_metadata_dict(node, remove_text=True), self._text_field: node.get_content(MetadataMode.NONE)}

    def _node(self, row: api.Match | api.StoredVector | api.ListedVector) -> BaseNode:
        metadata = dict(row.get("metadata") or {})
        text = metadata.pop(self._text_field, "")
        if "_node_content" in metadata:
            node = metadata_dict_to_node(metadata, text)
        else:
            # A row that another program has written is a node too.
            node = TextNode(id_=row["id"], text=text, metadata=metadata)
        if isinstance(embedding := row.get("embedding"), np.ndarray):
            node.embedding = embedding.tolist()
        return node

    def _result(self, matches: Sequence[api.Match]) -> VectorStoreQueryResult:
        nodes = [self._node(match) for match in matches]
        return VectorStoreQueryResult(nodes, [match["score"] for match in matches], [node.node_id for node in nodes])


def _search_of(query: VectorStoreQuery, given: Mapping[str, Any]) -> tuple[list[float] | None, dict[str, Any]]:
    # A retriever passes an empty list of ids if it means all nodes.
    documents = {"ref_doc_id": {"$in": query.doc_ids}} if query.doc_ids else {}
    filter = _all_of([_chosen(query.node_ids or None, query.filters), documents, given.get("filter") or {}])
    options: dict[str, Any] = {"k": query.similarity_top_k}
    embedding = query.query_embedding
    if query.mode == VectorStoreQueryMode.HYBRID:
        options = {"k": query.hybrid_top_k or query.similarity_top_k, "text": query.query_str or None}
        if query.alpha is not None and query.query_str:
            # In LlamaIndex, alpha is the weight of the vectors.
            options["text_weight"] = 1 - query.alpha
    elif query.mode in (VectorStoreQueryMode.TEXT_SEARCH, VectorStoreQueryMode.SPARSE):
        embedding, options = None, {"k": query.sparse_top_k or query.similarity_top_k, "text": query.query_str}
    elif query.mode != VectorStoreQueryMode.DEFAULT:
        raise ValueError(f"pgquorum has no query mode {query.mode}: use default, hybrid or text_search")
    return embedding, {**options, **given, "filter": filter or None}


def _chosen(ids: Sequence[str] | None, filters: MetadataFilters | None) -> Filter:
    return _all_of([{} if ids is None else {"$id": {"$in": ids}}, _filter_of(filters)])


def _all_of(filters: Sequence[Filter]) -> Filter:
    given = [one for one in filters if one]
    return {"$and": given} if given else {}


def _filter_of(filters: MetadataFilters | MetadataFilter | None) -> Filter:
    """An empty result passes every row."""
    if isinstance(filters, MetadataFilter):
        return _condition_of(filters)
    if filters is None or not filters.filters:
        return {}
    parts = [_filter_of(one) for one in filters.filters]
    if filters.condition == FilterCondition.OR:
        return {"$or": parts}
    return {"$not": {"$or": parts}} if filters.condition == FilterCondition.NOT else _all_of(parts)


_OPERATORS = {
    FilterOperator.EQ: "$eq",
    FilterOperator.NE: "$ne",
    FilterOperator.GT: "$gt",
    FilterOperator.GTE: "$gte",
    FilterOperator.LT: "$lt",
    FilterOperator.LTE: "$lte",
    FilterOperator.IN: "$in",
    FilterOperator.NIN: "$nin",
    FilterOperator.ANY: "$in",
    FilterOperator.CONTAINS: "$contains",
}


def _condition_of(filter: MetadataFilter) -> Filter:
    key, operator, value = filter.key, filter.operator, filter.value
    values = value if isinstance(value, list) else [value]
    if operator == FilterOperator.ALL:
        return _all_of([{key: {"$exists": True}}, *({key: {"$contains": one}} for one in values)])
    if operator == FilterOperator.IS_EMPTY:
        empty: list[Any] = [None, "", []]
        return {"$or": [{key: {"$exists": False}}, *({key: {"$eq": one}} for one in empty)]}
    if operator not in _OPERATORS:
        raise ValueError(f"pgquorum has no filter operator {operator.value}: search for words with the mode hybrid")
    name = _OPERATORS[operator]
    return {key: {name: values if name in ("$in", "$nin") else value}}
