# `npm run generate` makes this file from libs/api.
"""A plain method for each operation."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any, Literal, cast

from .. import types as api
from .._request import UNSET, Fence, Request, Unset
from .transport import AsyncCalls, AsyncTransport


class AsyncCollectionsCalls(AsyncCalls):
    async def list(self) -> Sequence[api.Collection]:
        """All collections."""
        request = Request(
            "GET",
            "/v1/collections",
            repeat="always",
        )
        return cast(Sequence[api.Collection], (await self._transport.json(request))["items"])

    async def sizes(self) -> Sequence[api.SizedCollection]:
        """All collections with their sizes. The rows of large ones are estimated, so this is fast."""
        request = Request(
            "GET",
            "/v1/collection-sizes",
            repeat="always",
        )
        return cast(Sequence[api.SizedCollection], (await self._transport.json(request))["items"])

    async def get(self, name: str) -> api.MeasuredCollection:
        """A collection, with its number of rows and bytes."""
        request = Request(
            "GET",
            "/v1/collections/{name}",
            params={"name": name},
            repeat="always",
        )
        return cast(api.MeasuredCollection, await self._transport.json(request))

    async def put(
        self,
        name: str,
        dimension: int | None = None,
        *,
        metric: api.Metric | None = None,
        vector_type: api.VectorType | None = None,
        shards: int | None = None,
        replication_factor: int | None = None,
        partitioning: api.CollectionRequestPartitioning | None = None,
        consistency: api.Consistency | None = None,
        copies: int | None = None,
        zones: int | None = None,
        coordinator: Literal["nearest", "primary"] | None = None,
        writes: Literal["any", "leased"] | None = None,
        conflicts: api.ConflictRules | None = None,
        index: api.IndexRequest | None = None,
        quantization: api.Quantization | None = None,
        metadata_index: bool | None = None,
        range_fields: Sequence[str] | None = None,
        text_search: api.TextSearchRequest | None = None,
        tenant: api.TenantRequest | None = None,
        embedder: api.EmbedderRequest | None = None,
    ) -> api.Collection:
        """Creates a collection on every node. A node that is down gets it when it is back.

        Args:
            dimension: Required, unless there is an embedder. Its model then gives the dimension.
            replication_factor: How many nodes hold each shard. Default: all.
            copies: By default, a write waits for this many replicas.
            zones: By default, a write waits for this many zones.
            coordinator: Where a gateway with a zone writes and reads. `primary` has fewer conflicts. Default:
                `nearest`.
            writes: `leased`: each shard has one node that writes it.
            quantization: Makes the vector index smaller. Searches rank its candidates by the whole vectors.
                Default: with the index `async` each node measures what suffices, otherwise the most precise one
                that can index the dimension.
            metadata_index: An index on the metadata, for filters. Default: true with the indexes `async` and
                `hnsw`.
            range_fields: Fields of the metadata that get an index for ranges.
        """
        request = Request(
            "PUT",
            "/v1/collections/{name}",
            params={"name": name},
            body={
                "dimension": dimension,
                "metric": metric,
                "vectorType": vector_type,
                "shards": shards,
                "replicationFactor": replication_factor,
                "partitioning": partitioning,
                "consistency": consistency,
                "copies": copies,
                "zones": zones,
                "coordinator": coordinator,
                "writes": writes,
                "conflicts": conflicts,
                "index": index,
                "quantization": quantization,
                "metadataIndex": metadata_index,
                "rangeFields": range_fields,
                "textSearch": text_search,
                "tenant": tenant,
                "embedder": embedder,
            },
            repeat="always",
        )
        return cast(api.Collection, await self._transport.json(request))

    async def change(
        self,
        name: str,
        *,
        replication_factor: int | None = None,
        consistency: api.Consistency | None = None,
        copies: int | None = None,
        zones: int | None = None,
        conflicts: api.ConflictRules | None = None,
        index: api.IndexRequest | None = None,
        quantization: api.Quantization | None = None,
        metadata_index: bool | None = None,
        range_fields: Sequence[str] | None = None,
        text_search: api.TextSearchRequest | None | Unset = UNSET,
        embedder: api.EmbedderRequest | None | Unset = UNSET,
        writes: Literal["any", "leased"] | None = None,
        coordinator: Literal["nearest", "primary"] | None = None,
        read_only: bool | None = None,
    ) -> api.ChangedCollection:
        """Changes the definition of a collection on all nodes. A job builds the indexes.

        Args:
            replication_factor: A job then adds or removes replicas. A collection that was on all nodes becomes
                sharded for good.
            copies: By default, a write waits for this many replicas.
            zones: By default, a write waits for this many zones.
            index: Replaces the whole index definition. The index is then rebuilt.
            quantization: The vector index is then rebuilt.
            metadata_index: An index on the metadata, for filters.
            range_fields: Replaces the fields that have an index for ranges.
            text_search: Null removes the text search.
            embedder: Rows without an embedding then get one. Null removes the embedder. Another model needs
                `reembed`.
            writes: `leased`: each shard has one node that writes it.
            coordinator: Where a gateway with a zone writes and reads. `primary` has fewer conflicts. Default:
                `nearest`.
            read_only: Refuses all writes. To turn it on needs all nodes, and waits for open writes.
        """
        request = Request(
            "PATCH",
            "/v1/collections/{name}",
            params={"name": name},
            body={
                "replicationFactor": replication_factor,
                "consistency": consistency,
                "copies": copies,
                "zones": zones,
                "conflicts": conflicts,
                "index": index,
                "quantization": quantization,
                "metadataIndex": metadata_index,
                "rangeFields": range_fields,
                "textSearch": text_search,
                "embedder": embedder,
                "writes": writes,
                "coordinator": coordinator,
                "readOnly": read_only,
            },
            nullable=["textSearch", "embedder"],
        )
        return cast(api.ChangedCollection, await self._transport.json(request))

    async def drop(self, name: str) -> None:
        """Drops a collection with its rows."""
        request = Request(
            "DELETE",
            "/v1/collections/{name}",
            params={"name": name},
        )
        await self._transport.json(request)

    async def attach(
        self,
        name: str,
        table: str,
        *,
        updated_at_column: str | None = None,
        embedding: str | None = None,
        metadata: str | None = None,
        metric: api.Metric | None = None,
        tenant: api.TenantColumn | None = None,
        shards: int | None = None,
        conflicts: api.ConflictRules | None = None,
        merge: str | None = None,
        dry_run: bool | None = None,
        allow: api.AttachRequestAllow | None = None,
    ) -> api.AttachPreview | api.AttachedTable:
        """Makes an existing table a collection. A job copies its rows to all nodes.

        Args:
            merge: What to do with rows that several nodes have. `all` merges them. `only:<node>` deletes the
                rows of all other nodes.
            dry_run: Reports what the request would do, and changes nothing.
        """
        request = Request(
            "POST",
            "/v1/collections/{name}/attach",
            params={"name": name},
            body={
                "table": table,
                "updatedAtColumn": updated_at_column,
                "embedding": embedding,
                "metadata": metadata,
                "metric": metric,
                "tenant": tenant,
                "shards": shards,
                "conflicts": conflicts,
                "merge": merge,
                "dryRun": dry_run,
                "allow": allow,
            },
        )
        return cast(api.AttachPreview | api.AttachedTable, await self._transport.json(request))

    async def detach(
        self,
        name: str,
        *,
        losers: str | None = None,
        wait_ms: int | None = None,
        force: bool | None = None,
    ) -> None:
        """Detaches a table once all nodes have the same rows. First resolve open conflicts, or name a table for
        losers.

        Args:
            losers: schema.table: a table that each node creates for the losing rows of open conflicts.
            wait_ms: How long to wait for changes that are on their way. Default: 20000.
            force: Detaches after that wait even if the nodes differ. Each node keeps the rows that it has.
        """
        request = Request(
            "POST",
            "/v1/collections/{name}/detach",
            params={"name": name},
            body={"losers": losers, "waitMs": wait_ms, "force": force},
            waits_ms=90000,
        )
        await self._transport.json(request)

    async def plan_schemas(
        self,
        schemas: Sequence[str],
        *,
        tables: Sequence[str] | None = None,
        exclude: Sequence[str] | None = None,
        from_: str | None = None,
        merge: str | None = None,
        fix: bool | None = None,
        allow_triggers: Sequence[str] | None = None,
    ) -> api.SchemaPlan:
        """What attaching these schemas would do to each table, and what is in the way. Changes nothing.

        Args:
            schemas: Their names as the catalog has them, without quotes.
            tables: schema.table: attaches only these local tables of attached schemas, also if they are
                declared local.
            exclude: schema.table: tables that are declared local. The other nodes get them without rows.
            from_: The node whose objects the others get. Default: the one with the most tables.
            merge: What to do with rows that several nodes have. `all` merges them. `only:<node>` deletes the
                rows of all other nodes.
            fix: Gives each node its own numbers of the sequences, and runs the statements that the plan offers.
            allow_triggers: Triggers that may run again for replicated rows, if the role cannot switch them off.
        """
        request = Request(
            "POST",
            "/v1/attach/plan",
            body={
                "schemas": schemas,
                "tables": tables,
                "exclude": exclude,
                "from": from_,
                "merge": merge,
                "fix": fix,
                "allowTriggers": allow_triggers,
            },
            repeat="always",
        )
        return cast(api.SchemaPlan, await self._transport.json(request))

    async def attach_schemas(
        self,
        schemas: Sequence[str],
        *,
        tables: Sequence[str] | None = None,
        exclude: Sequence[str] | None = None,
        from_: str | None = None,
        merge: str | None = None,
        fix: bool | None = None,
        allow_triggers: Sequence[str] | None = None,
    ) -> api.StartedJob:
        """Makes all tables of these schemas collections. Other nodes get the objects that they lack.

        Args:
            schemas: Their names as the catalog has them, without quotes.
            tables: schema.table: attaches only these local tables of attached schemas, also if they are
                declared local.
            exclude: schema.table: tables that are declared local. The other nodes get them without rows.
            from_: The node whose objects the others get. Default: the one with the most tables.
            merge: What to do with rows that several nodes have. `all` merges them. `only:<node>` deletes the
                rows of all other nodes.
            fix: Gives each node its own numbers of the sequences, and runs the statements that the plan offers.
            allow_triggers: Triggers that may run again for replicated rows, if the role cannot switch them off.
        """
        request = Request(
            "POST",
            "/v1/attach",
            body={
                "schemas": schemas,
                "tables": tables,
                "exclude": exclude,
                "from": from_,
                "merge": merge,
                "fix": fix,
                "allowTriggers": allow_triggers,
            },
        )
        return cast(api.StartedJob, await self._transport.json(request))

    async def declare_local(self, tables: Sequence[str], *, undo: bool | None = None) -> None:
        """Declares that each node may have its own rows in these tables, so that health does not report them.

        Args:
            tables: schema.table: tables or materialized views.
            undo: Takes the declaration back.
        """
        request = Request(
            "POST",
            "/v1/local-tables",
            body={"tables": tables, "undo": undo},
            repeat="always",
        )
        await self._transport.json(request)

    async def reembed(
        self,
        name: str,
        *,
        endpoint: str | None = None,
        model: str | None = None,
        field: str | None = None,
        column: str | None = None,
        passage_prefix: str | None = None,
        query_prefix: str | None = None,
        dimensions: int | None = None,
        into: str | None = None,
        allow_missing: bool | None = None,
    ) -> api.StartedJob:
        """Moves a collection to another model. A job embeds all rows into a new column, and then switches to it.

        Args:
            endpoint: A name in PGQUORUM_EMBEDDERS. Default: the only one.
            model: Default: the model that the settings name for the endpoint.
            field: The field of the metadata that has the text.
            column: Instead of `field`: the column that has the text.
            passage_prefix: Is put before the text of a row, as some models need.
            query_prefix: Is put before the text of a search.
            dimensions: Asks the endpoint for shortened vectors.
            into: For an attached table: the new column. Default: the present name with the next number.
            allow_missing: Switches even if rows lose their embedding by that.
        """
        request = Request(
            "POST",
            "/v1/collections/{name}/reembed",
            params={"name": name},
            body={
                "endpoint": endpoint,
                "model": model,
                "field": field,
                "column": column,
                "passagePrefix": passage_prefix,
                "queryPrefix": query_prefix,
                "dimensions": dimensions,
                "into": into,
                "allowMissing": allow_missing,
            },
        )
        return cast(api.StartedJob, await self._transport.json(request))

    async def embedders(self) -> Sequence[api.EmbedderEndpoint]:
        """The endpoints that the embedder of a collection can name."""
        request = Request(
            "GET",
            "/v1/embedders",
            repeat="always",
        )
        return cast(Sequence[api.EmbedderEndpoint], (await self._transport.json(request))["items"])

    async def rerankers(self) -> Sequence[api.EmbedderEndpoint]:
        """The endpoints that a search can name as its reranker."""
        request = Request(
            "GET",
            "/v1/rerankers",
            repeat="always",
        )
        return cast(Sequence[api.EmbedderEndpoint], (await self._transport.json(request))["items"])


class AsyncAliasesCalls(AsyncCalls):
    async def list(self) -> Sequence[api.Alias]:
        """All aliases."""
        request = Request(
            "GET",
            "/v1/aliases",
            repeat="always",
        )
        return cast(Sequence[api.Alias], (await self._transport.json(request))["items"])

    async def put(self, alias: str, collection: str, *, from_: str | None = None) -> api.Alias:
        """Creates an alias, or points it to another collection.

        Args:
            from_: Changes nothing unless the name stands for this collection now. A name that is no alias
                stands for itself.
        """
        request = Request(
            "PUT",
            "/v1/aliases/{alias}",
            params={"alias": alias},
            body={"collection": collection, "from": from_},
            repeat="always",
        )
        return cast(api.Alias, await self._transport.json(request))

    async def delete(self, alias: str, *, from_: str | None = None) -> None:
        """Removes an alias, if there is one. Its collection stays.

        Args:
            from_: Changes nothing unless the name stands for this collection now. A name that is no alias
                stands for itself.
        """
        request = Request(
            "DELETE",
            "/v1/aliases/{alias}",
            params={"alias": alias},
            query={"from": from_},
            repeat="always",
        )
        await self._transport.json(request)

    async def change(self, changes: Sequence[api.AliasChange]) -> api.ChangedAliases:
        """Creates, points and removes several aliases in one decision: all or none."""
        request = Request(
            "POST",
            "/v1/aliases",
            body={"changes": changes},
            repeat="always",
        )
        return cast(api.ChangedAliases, await self._transport.json(request))


class AsyncVectorsCalls(AsyncCalls):
    async def upsert(
        self,
        collection: str,
        vectors: Sequence[api.VectorItem],
        *,
        consistency: api.Consistency | None = None,
        timeout_ms: int | None = None,
        on_timeout: Literal["fail", "degrade"] | None = None,
        copies: int | None = None,
        zones: int | None = None,
        coordinator: Literal["primary", "nearest"] | None = None,
        lease: Fence | None = None,
        idempotency_key: str | None = None,
        is_retry: bool | None = None,
    ) -> api.WriteAnswer:
        """Writes vectors. Each item has its own result. If all items fail, the answer is the error of the first.

        Args:
            timeout_ms: How long the gateway tries before it fails with timeout.
            copies: The write also waits until this many replicas have it. Default: that of the collection, or
                else 1.
            zones: The write also waits until it is in this many zones. Default: that of the collection, or else
                1.
            lease: The write fails with `fenced` unless this lease is still held.
            idempotency_key: A repeated request with the same key and body writes nothing again, and gets the
                first answer.
            is_retry: Whether your own key may have been sent before.
        """
        request = Request(
            "POST",
            "/v1/collections/{collection}/vectors",
            params={"collection": collection},
            query={
                "consistency": consistency,
                "timeoutMs": timeout_ms,
                "onTimeout": on_timeout,
                "copies": copies,
                "zones": zones,
                "coordinator": coordinator,
            },
            headers={"Lease": lease, "Idempotency-Key": idempotency_key, "Idempotency-Retry": is_retry},
            body={"vectors": vectors},
            sends=["vectors.embedding"],
            has_items=True,
        )
        return cast(api.WriteAnswer, await self._transport.json(request))

    async def _delete_all(
        self,
        collection: str,
        *,
        consistency: api.Consistency | None = None,
        timeout_ms: int | None = None,
        on_timeout: Literal["fail", "degrade"] | None = None,
        copies: int | None = None,
        zones: int | None = None,
        coordinator: Literal["primary", "nearest"] | None = None,
        ids: Sequence[api.Id] | None = None,
        filter: Mapping[str, Any] | None | Unset = UNSET,
        all: bool | None = None,
        lease: Fence | None = None,
        idempotency_key: str | None = None,
        is_retry: bool | None = None,
    ) -> api.WriteAnswer | api.ChangedRows | api.StartedJob:
        """Deletes vectors by their ids, or all that pass a filter.

        Args:
            timeout_ms: How long the gateway tries before it fails with timeout.
            copies: The write also waits until this many replicas have it. Default: that of the collection, or
                else 1.
            zones: The write also waits until it is in this many zones. Default: that of the collection, or else
                1.
            all: Allows a filter that is missing or empty, and so means all rows.
            lease: The write fails with `fenced` unless this lease is still held.
            idempotency_key: A repeated request with the same key and body writes nothing again, and gets the
                first answer.
            is_retry: Whether your own key may have been sent before.
        """
        request = Request(
            "POST",
            "/v1/collections/{collection}/vectors/delete",
            params={"collection": collection},
            query={
                "consistency": consistency,
                "timeoutMs": timeout_ms,
                "onTimeout": on_timeout,
                "copies": copies,
                "zones": zones,
                "coordinator": coordinator,
            },
            headers={"Lease": lease, "Idempotency-Key": idempotency_key, "Idempotency-Retry": is_retry},
            body={"ids": ids, "filter": filter, "all": all},
            nullable=["filter"],
            has_items=True,
        )
        return cast(api.WriteAnswer | api.ChangedRows | api.StartedJob, await self._transport.json(request))

    async def get_all(
        self,
        collection: str,
        ids: Sequence[api.Id],
        *,
        consistency: api.Consistency | None = None,
        timeout_ms: int | None = None,
        include: Literal["siblings", "columns"] | None = None,
        token: str | None = None,
    ) -> Sequence[api.StoredVector | api.FailedItem]:
        """Reads vectors by their ids.

        Args:
            timeout_ms: How long the gateway tries before it fails with timeout.
            include: Also returns the open conflicts of the keys, or all other columns of the table.
            token: The token from the answer to a write. The answer then includes that write.
        """
        request = Request(
            "POST",
            "/v1/collections/{collection}/vectors/get",
            params={"collection": collection},
            query={"consistency": consistency, "timeoutMs": timeout_ms, "include": include, "token": token},
            body={"ids": ids},
            receives=["items.embedding", "items.siblings.embedding"],
            repeat="always",
        )
        return cast(Sequence[api.StoredVector | api.FailedItem], (await self._transport.json(request))["items"])

    async def get(
        self,
        collection: str,
        id: api.Id,
        *,
        consistency: api.Consistency | None = None,
        timeout_ms: int | None = None,
        include: Literal["siblings", "columns"] | None = None,
        token: str | None = None,
    ) -> api.StoredVector:
        """Reads a vector. `ETag` is its version.

        Args:
            timeout_ms: How long the gateway tries before it fails with timeout.
            include: Also returns the open conflicts of the keys, or all other columns of the table.
            token: The token from the answer to a write. The answer then includes that write.
        """
        request = Request(
            "GET",
            "/v1/collections/{collection}/vectors/{id}",
            params={"collection": collection, "id": id},
            query={"consistency": consistency, "timeoutMs": timeout_ms, "include": include, "token": token},
            receives=["embedding", "siblings.embedding"],
            repeat="always",
        )
        return cast(api.StoredVector, await self._transport.json(request))

    async def replicas(self, collection: str, id: api.Id) -> Sequence[api.RowReplica]:
        """What each node that should have a row has of it. Nodes that disagree are not repaired."""
        request = Request(
            "GET",
            "/v1/collections/{collection}/vectors/{id}/replicas",
            params={"collection": collection, "id": id},
            repeat="always",
        )
        return cast(Sequence[api.RowReplica], (await self._transport.json(request))["items"])

    async def patch(
        self,
        collection: str,
        id: api.Id,
        *,
        consistency: api.Consistency | None = None,
        timeout_ms: int | None = None,
        on_timeout: Literal["fail", "degrade"] | None = None,
        copies: int | None = None,
        zones: int | None = None,
        coordinator: Literal["primary", "nearest"] | None = None,
        metadata: api.Metadata | None = None,
        embedding: api.EmbeddingInput | None | Unset = UNSET,
        crdt: Mapping[str, api.CrdtOperation] | None = None,
        lease: Fence | None = None,
        idempotency_key: str | None = None,
        is_retry: bool | None = None,
        if_match: str | None = None,
    ) -> api.WrittenVector:
        """Merges new metadata into a vector, replaces its embedding, or changes its CRDT fields.

        Args:
            timeout_ms: How long the gateway tries before it fails with timeout.
            copies: The write also waits until this many replicas have it. Default: that of the collection, or
                else 1.
            zones: The write also waits until it is in this many zones. Default: that of the collection, or else
                1.
            metadata: A JSON merge patch.
            lease: The write fails with `fenced` unless this lease is still held.
            idempotency_key: A repeated request with the same key and body writes nothing again, and gets the
                first answer.
            is_retry: Whether your own key may have been sent before.
            if_match: The version that the vector must have: `<origin>.<counter>`, as in `ETag`.
        """
        request = Request(
            "PATCH",
            "/v1/collections/{collection}/vectors/{id}",
            params={"collection": collection, "id": id},
            query={
                "consistency": consistency,
                "timeoutMs": timeout_ms,
                "onTimeout": on_timeout,
                "copies": copies,
                "zones": zones,
                "coordinator": coordinator,
            },
            headers={
                "Lease": lease,
                "Idempotency-Key": idempotency_key,
                "Idempotency-Retry": is_retry,
                "If-Match": if_match,
            },
            body={"metadata": metadata, "embedding": embedding, "crdt": crdt},
            nullable=["embedding"],
            sends=["embedding"],
        )
        return cast(api.WrittenVector, await self._transport.json(request))

    async def delete(
        self,
        collection: str,
        id: api.Id,
        *,
        consistency: api.Consistency | None = None,
        timeout_ms: int | None = None,
        on_timeout: Literal["fail", "degrade"] | None = None,
        copies: int | None = None,
        zones: int | None = None,
        coordinator: Literal["primary", "nearest"] | None = None,
        lease: Fence | None = None,
        idempotency_key: str | None = None,
        is_retry: bool | None = None,
    ) -> api.WrittenVector:
        """Deletes a vector.

        Args:
            timeout_ms: How long the gateway tries before it fails with timeout.
            copies: The write also waits until this many replicas have it. Default: that of the collection, or
                else 1.
            zones: The write also waits until it is in this many zones. Default: that of the collection, or else
                1.
            lease: The write fails with `fenced` unless this lease is still held.
            idempotency_key: A repeated request with the same key and body writes nothing again, and gets the
                first answer.
            is_retry: Whether your own key may have been sent before.
        """
        request = Request(
            "DELETE",
            "/v1/collections/{collection}/vectors/{id}",
            params={"collection": collection, "id": id},
            query={
                "consistency": consistency,
                "timeoutMs": timeout_ms,
                "onTimeout": on_timeout,
                "copies": copies,
                "zones": zones,
                "coordinator": coordinator,
            },
            headers={"Lease": lease, "Idempotency-Key": idempotency_key, "Idempotency-Retry": is_retry},
        )
        return cast(api.WrittenVector, await self._transport.json(request))

    async def list(
        self,
        collection: str,
        *,
        timeout_ms: int | None = None,
        filter: Mapping[str, Any] | None | Unset = UNSET,
        limit: int | None = None,
        cursor: str | None = None,
        include: Sequence[Literal["embedding", "metadata", "version", "crdt", "columns"]] | None = None,
        fields: Sequence[str] | None = None,
        token: str | None = None,
    ) -> api.VectorPage:
        """The vectors that pass a filter, in the order of their keys.

        Args:
            timeout_ms: How long the gateway tries before it fails with timeout.
            cursor: The `nextCursor` of the previous page.
            include: Default: the metadata. `columns` returns all other columns of the table.
            fields: Returns only these fields of the metadata. `$columns.<name>` returns a column of an attached
                table.
            token: The token from the answer to a write. The answer then includes that write.
        """
        request = Request(
            "POST",
            "/v1/collections/{collection}/vectors/list",
            params={"collection": collection},
            query={"timeoutMs": timeout_ms},
            body={
                "filter": filter,
                "limit": limit,
                "cursor": cursor,
                "include": include,
                "fields": fields,
                "token": token,
            },
            nullable=["filter"],
            receives=["items.embedding"],
            repeat="always",
        )
        return cast(api.VectorPage, await self._transport.json(request))

    async def all(
        self,
        collection: str,
        *,
        timeout_ms: int | None = None,
        filter: Mapping[str, Any] | None | Unset = UNSET,
        limit: int | None = None,
        include: Sequence[Literal["embedding", "metadata", "version", "crdt", "columns"]] | None = None,
        fields: Sequence[str] | None = None,
        token: str | None = None,
    ) -> AsyncIterator[api.ListedVector]:
        """The items of all pages of `list`. `limit` is the size of a page."""
        cursor: str | None = None
        while True:
            page = await self.list(
                collection=collection,
                timeout_ms=timeout_ms,
                filter=filter,
                limit=limit,
                cursor=cursor,
                include=include,
                fields=fields,
                token=token,
            )
            for item in page["items"]:
                yield item
            cursor = page.get("nextCursor")
            if cursor is None:
                return

    async def count(
        self,
        collection: str,
        *,
        timeout_ms: int | None = None,
        filter: Mapping[str, Any] | None | Unset = UNSET,
        token: str | None = None,
    ) -> int:
        """The exact number of vectors that pass a filter.

        Args:
            timeout_ms: How long the gateway tries before it fails with timeout.
            token: The token from the answer to a write. The answer then includes that write.
        """
        request = Request(
            "POST",
            "/v1/collections/{collection}/vectors/count",
            params={"collection": collection},
            query={"timeoutMs": timeout_ms},
            body={"filter": filter, "token": token},
            nullable=["filter"],
            repeat="always",
        )
        return cast(int, (await self._transport.json(request))["count"])

    async def facets(
        self,
        collection: str,
        fields: Sequence[str],
        *,
        timeout_ms: int | None = None,
        filter: Mapping[str, Any] | None | Unset = UNSET,
        limit: int | None = None,
        token: str | None = None,
    ) -> Sequence[api.Facet]:
        """Counts the vectors that pass a filter by the values of their fields.

        Args:
            timeout_ms: How long the gateway tries before it fails with timeout.
            fields: Named as in a filter.
            limit: The most values of each field. Default: 10.
            token: The token from the answer to a write. The answer then includes that write.
        """
        request = Request(
            "POST",
            "/v1/collections/{collection}/vectors/facets",
            params={"collection": collection},
            query={"timeoutMs": timeout_ms},
            body={"fields": fields, "filter": filter, "limit": limit, "token": token},
            nullable=["filter"],
            repeat="always",
        )
        return cast(Sequence[api.Facet], (await self._transport.json(request))["facets"])

    async def patch_where(
        self,
        collection: str,
        metadata: api.Metadata,
        *,
        consistency: api.Consistency | None = None,
        timeout_ms: int | None = None,
        on_timeout: Literal["fail", "degrade"] | None = None,
        copies: int | None = None,
        zones: int | None = None,
        coordinator: Literal["primary", "nearest"] | None = None,
        filter: Mapping[str, Any] | None | Unset = UNSET,
        all: bool | None = None,
        lease: Fence | None = None,
        idempotency_key: str | None = None,
    ) -> api.ChangedRows | api.PatchVectorsAnswer:
        """Merges new metadata into all vectors that pass a filter.

        Args:
            timeout_ms: How long the gateway tries before it fails with timeout.
            copies: The write also waits until this many replicas have it. Default: that of the collection, or
                else 1.
            zones: The write also waits until it is in this many zones. Default: that of the collection, or else
                1.
            all: Allows a filter that is missing or empty, and so means all rows.
            metadata: A JSON merge patch.
            lease: The write fails with `fenced` unless this lease is still held.
            idempotency_key: A repeated request with the same key and body writes nothing again, and gets the
                first answer.
        """
        request = Request(
            "POST",
            "/v1/collections/{collection}/vectors/patch",
            params={"collection": collection},
            query={
                "consistency": consistency,
                "timeoutMs": timeout_ms,
                "onTimeout": on_timeout,
                "copies": copies,
                "zones": zones,
                "coordinator": coordinator,
            },
            headers={"Lease": lease, "Idempotency-Key": idempotency_key},
            body={"filter": filter, "all": all, "metadata": metadata},
            nullable=["filter"],
        )
        return cast(api.ChangedRows | api.PatchVectorsAnswer, await self._transport.json(request))

    async def search(
        self,
        collection: str,
        embedding: api.EmbeddingInput | None = None,
        *,
        timeout_ms: int | None = None,
        id: api.Id | None = None,
        k: int | None = None,
        offset: int | None = None,
        group_by: api.GroupBy | None = None,
        filter: Mapping[str, Any] | None | Unset = UNSET,
        exact: bool | None = None,
        recall: float | None = None,
        ef_search: int | None = None,
        probes: int | None = None,
        candidates: int | None = None,
        include: Sequence[Literal["embedding", "metadata", "version", "crdt"]] | None = None,
        fields: Sequence[str] | None = None,
        max_distance: float | None = None,
        text: str | None = None,
        text_match: Literal["any", "all"] | None = None,
        text_weight: float | None = None,
        rerank: api.Rerank | None = None,
        explain: bool | None = None,
        consistency: Literal["one", "all-shards"] | None = None,
        allow_partial: bool | None = None,
        token: str | None = None,
    ) -> api.SearchAnswer:
        """The k nearest vectors.

        Args:
            timeout_ms: How long the gateway tries before it fails with timeout.
            offset: Leaves out this many of the best matches.
            group_by: Returns the best matches of the best groups. `k` and `offset` then count groups.
            recall: The share of the nearest rows to find, on average. Default: 0.99. Less is faster, and 1 is
                exact.
            ef_search: How many candidates `hnsw` keeps. The index `async` ignores it.
            candidates: How many rows a quantized `hnsw` finds, to be ranked by their whole vectors. At least
                `k`.
            fields: Returns only these fields of the metadata. `$columns.<name>` returns a column of an attached
                table.
            text: With an embedder, searches by the meaning of this text. With `textSearch`, searches for its
                words. With both, or with a vector, the ranks of both searches are combined.
            text_match: Default: a row needs any word of the text. With `all`, the text may also have quotes,
                `or` and `-`.
            text_weight: How much the text counts beside the vector. Default: 0.5.
            rerank: Lets a model sort the best matches again, by how well their texts answer the question.
            explain: The answer then says how each node found its matches.
            consistency: With `all-shards`, the search fails if a shard is missing, even with `allowPartial`.
            allow_partial: Searches only the shards with an available replica, instead of failing.
            token: The token from the answer to a write. The answer then includes that write.
        """
        request = Request(
            "POST",
            "/v1/collections/{collection}/search",
            params={"collection": collection},
            query={"timeoutMs": timeout_ms},
            body={
                "embedding": embedding,
                "id": id,
                "k": k,
                "offset": offset,
                "groupBy": group_by,
                "filter": filter,
                "exact": exact,
                "recall": recall,
                "efSearch": ef_search,
                "probes": probes,
                "candidates": candidates,
                "include": include,
                "fields": fields,
                "maxDistance": max_distance,
                "text": text,
                "textMatch": text_match,
                "textWeight": text_weight,
                "rerank": rerank,
                "explain": explain,
                "consistency": consistency,
                "allowPartial": allow_partial,
                "token": token,
            },
            nullable=["filter"],
            sends=["embedding"],
            receives=["matches.embedding"],
            repeat="always",
        )
        return cast(api.SearchAnswer, await self._transport.json(request))

    async def search_all(
        self,
        collection: str,
        searches: Sequence[api.SearchRequest],
        *,
        timeout_ms: int | None = None,
    ) -> Sequence[api.SearchAnswer | api.FailedSearch]:
        """Several searches in one request, at most 100. Each has its own result.

        Args:
            timeout_ms: How long the gateway tries before it fails with timeout.
        """
        request = Request(
            "POST",
            "/v1/collections/{collection}/search/batch",
            params={"collection": collection},
            query={"timeoutMs": timeout_ms},
            body={"searches": searches},
            sends=["searches.embedding"],
            receives=["results.matches.embedding"],
            repeat="always",
        )
        return cast(Sequence[api.SearchAnswer | api.FailedSearch], (await self._transport.json(request))["results"])


class AsyncConflictsCalls(AsyncCalls):
    async def list(
        self,
        *,
        collection: str | None = None,
        key: str | None = None,
        state: api.ConflictState | None = None,
        kind: api.ConflictKind | None = None,
        origin: str | None = None,
        since: str | None = None,
        until: str | None = None,
        noise: bool | None = None,
        limit: int | None = None,
        cursor: str | None = None,
    ) -> api.ConflictPage:
        """Conflict records, newest first.

        Args:
            origin: The node that accepted the losing write.
            since: Selects conflicts that were found at or after this time.
            until: Selects conflicts that were found before this time.
            cursor: The `nextCursor` of the previous page.
        """
        request = Request(
            "GET",
            "/v1/conflicts",
            query={
                "collection": collection,
                "key": key,
                "state": state,
                "kind": kind,
                "origin": origin,
                "since": since,
                "until": until,
                "noise": noise,
                "limit": limit,
                "cursor": cursor,
            },
            repeat="always",
        )
        return cast(api.ConflictPage, await self._transport.json(request))

    async def all(
        self,
        *,
        collection: str | None = None,
        key: str | None = None,
        state: api.ConflictState | None = None,
        kind: api.ConflictKind | None = None,
        origin: str | None = None,
        since: str | None = None,
        until: str | None = None,
        noise: bool | None = None,
        limit: int | None = None,
    ) -> AsyncIterator[api.Conflict]:
        """The items of all pages of `list`. `limit` is the size of a page."""
        cursor: str | None = None
        while True:
            page = await self.list(
                collection=collection,
                key=key,
                state=state,
                kind=kind,
                origin=origin,
                since=since,
                until=until,
                noise=noise,
                limit=limit,
                cursor=cursor,
            )
            for item in page["items"]:
                yield item
            cursor = page.get("nextCursor")
            if cursor is None:
                return

    async def count(
        self,
        *,
        collection: str | None = None,
        key: str | None = None,
        state: api.ConflictState | None = None,
        kind: api.ConflictKind | None = None,
        origin: str | None = None,
        since: str | None = None,
        until: str | None = None,
        noise: bool | None = None,
    ) -> api.ConflictCounts:
        """The number of conflict records.

        Args:
            origin: The node that accepted the losing write.
            since: Selects conflicts that were found at or after this time.
            until: Selects conflicts that were found before this time.
        """
        request = Request(
            "GET",
            "/v1/conflicts/count",
            query={
                "collection": collection,
                "key": key,
                "state": state,
                "kind": kind,
                "origin": origin,
                "since": since,
                "until": until,
                "noise": noise,
            },
            repeat="always",
        )
        return cast(api.ConflictCounts, await self._transport.json(request))

    async def restore_many(
        self,
        collection: str,
        *,
        key: str | None = None,
        state: api.ConflictState | None = None,
        kind: api.ConflictKind | None = None,
        origin: str | None = None,
        since: str | None = None,
        until: str | None = None,
    ) -> api.StartedJob:
        """Restores many conflicts of a collection: for each key, the latest losing row.

        Args:
            origin: The node that accepted the losing write.
            since: Selects conflicts that were found at or after this time.
            until: Selects conflicts that were found before this time.
        """
        request = Request(
            "POST",
            "/v1/conflicts/restore",
            body={
                "collection": collection,
                "key": key,
                "state": state,
                "kind": kind,
                "origin": origin,
                "since": since,
                "until": until,
            },
        )
        return cast(api.StartedJob, await self._transport.json(request))

    async def resolve_many(
        self,
        collection: str,
        *,
        key: str | None = None,
        state: api.ConflictState | None = None,
        kind: api.ConflictKind | None = None,
        origin: str | None = None,
        since: str | None = None,
        until: str | None = None,
    ) -> api.StartedJob:
        """Resolves many open conflicts of a collection. The rows do not change.

        Args:
            origin: The node that accepted the losing write.
            since: Selects conflicts that were found at or after this time.
            until: Selects conflicts that were found before this time.
        """
        request = Request(
            "POST",
            "/v1/conflicts/resolve",
            body={
                "collection": collection,
                "key": key,
                "state": state,
                "kind": kind,
                "origin": origin,
                "since": since,
                "until": until,
            },
        )
        return cast(api.StartedJob, await self._transport.json(request))

    async def get(self, id: str) -> api.Conflict:
        """A conflict record."""
        request = Request(
            "GET",
            "/v1/conflicts/{id}",
            params={"id": id},
            repeat="always",
        )
        return cast(api.Conflict, await self._transport.json(request))

    async def restore(
        self,
        id: str,
        *,
        consistency: api.Consistency | None = None,
        timeout_ms: int | None = None,
        on_timeout: Literal["fail", "degrade"] | None = None,
        copies: int | None = None,
        zones: int | None = None,
        if_match: str | None = None,
        lease: Fence | None = None,
    ) -> api.RestoredConflict:
        """Writes the losing row again, whatever the current row is. The row that it replaces becomes a conflict
        record.

        Args:
            timeout_ms: How long the gateway tries before it fails with timeout.
            copies: The write also waits until this many replicas have it. Default: that of the collection, or
                else 1.
            zones: The write also waits until it is in this many zones. Default: that of the collection, or else
                1.
            if_match: The version that the vector must have: `<origin>.<counter>`, as in `ETag`.
            lease: The write fails with `fenced` unless this lease is still held.
        """
        request = Request(
            "POST",
            "/v1/conflicts/{id}/restore",
            params={"id": id},
            query={
                "consistency": consistency,
                "timeoutMs": timeout_ms,
                "onTimeout": on_timeout,
                "copies": copies,
                "zones": zones,
            },
            headers={"If-Match": if_match, "Lease": lease},
        )
        return cast(api.RestoredConflict, await self._transport.json(request))

    async def resolve(
        self,
        id: str,
        *,
        consistency: api.Consistency | None = None,
        timeout_ms: int | None = None,
        on_timeout: Literal["fail", "degrade"] | None = None,
        copies: int | None = None,
        zones: int | None = None,
        metadata: api.Metadata | None = None,
        embedding: api.EmbeddingInput | None | Unset = UNSET,
        deleted: bool | None = None,
        if_match: str | None = None,
        lease: Fence | None = None,
    ) -> api.ResolvedConflict:
        """Resolves the open conflicts of a key, and can write a new row.

        Args:
            timeout_ms: How long the gateway tries before it fails with timeout.
            copies: The write also waits until this many replicas have it. Default: that of the collection, or
                else 1.
            zones: The write also waits until it is in this many zones. Default: that of the collection, or else
                1.
            deleted: Deletes the key. Then the other fields must be left out.
            if_match: The version that the vector must have: `<origin>.<counter>`, as in `ETag`.
            lease: The write fails with `fenced` unless this lease is still held.
        """
        request = Request(
            "POST",
            "/v1/conflicts/{id}/resolve",
            params={"id": id},
            query={
                "consistency": consistency,
                "timeoutMs": timeout_ms,
                "onTimeout": on_timeout,
                "copies": copies,
                "zones": zones,
            },
            headers={"If-Match": if_match, "Lease": lease},
            body={"metadata": metadata, "embedding": embedding, "deleted": deleted},
            nullable=["embedding"],
            sends=["embedding"],
        )
        return cast(api.ResolvedConflict, await self._transport.json(request))


class AsyncClashesCalls(AsyncCalls):
    async def list(self, *, collection: str | None = None) -> api.ClashList:
        """Pairs of rows with one unique value, oldest first. At most 1,000 from each node."""
        request = Request(
            "GET",
            "/v1/clashes",
            query={"collection": collection},
            repeat="always",
        )
        return cast(api.ClashList, await self._transport.json(request))

    async def get(self, id: str) -> api.InspectedClash:
        """A clash with both rows."""
        request = Request(
            "GET",
            "/v1/clashes/{id}",
            params={"id": id},
            repeat="always",
        )
        return cast(api.InspectedClash, await self._transport.json(request))

    async def resolve(self, id: str, keep: str, *, merge: bool | None = None) -> api.ResolvedClash:
        """Keeps one row. The other one is deleted on all nodes, and kept as an open conflict.

        Args:
            keep: The key of the row that stays.
            merge: Rows that refer to the deleted row are not deleted with it, but refer to the one that stays.
        """
        request = Request(
            "POST",
            "/v1/clashes/{id}/resolve",
            params={"id": id},
            body={"keep": keep, "merge": merge},
        )
        return cast(api.ResolvedClash, await self._transport.json(request))


class AsyncDeadLettersCalls(AsyncCalls):
    async def list(
        self,
        *,
        node: str | None = None,
        origin: str | None = None,
        collection: str | None = None,
        key: str | None = None,
        sqlstate: str | None = None,
        since: str | None = None,
        until: str | None = None,
        limit: int | None = None,
        cursor: str | None = None,
    ) -> api.DeadLetterPage:
        """Changes that could not be applied, newest first.

        Args:
            node: The node that stores the dead letter.
            cursor: The `nextCursor` of the previous page.
        """
        request = Request(
            "GET",
            "/v1/dead-letters",
            query={
                "node": node,
                "origin": origin,
                "collection": collection,
                "key": key,
                "sqlstate": sqlstate,
                "since": since,
                "until": until,
                "limit": limit,
                "cursor": cursor,
            },
            repeat="always",
        )
        return cast(api.DeadLetterPage, await self._transport.json(request))

    async def all(
        self,
        *,
        node: str | None = None,
        origin: str | None = None,
        collection: str | None = None,
        key: str | None = None,
        sqlstate: str | None = None,
        since: str | None = None,
        until: str | None = None,
        limit: int | None = None,
    ) -> AsyncIterator[api.DeadLetter]:
        """The items of all pages of `list`. `limit` is the size of a page."""
        cursor: str | None = None
        while True:
            page = await self.list(
                node=node,
                origin=origin,
                collection=collection,
                key=key,
                sqlstate=sqlstate,
                since=since,
                until=until,
                limit=limit,
                cursor=cursor,
            )
            for item in page["items"]:
                yield item
            cursor = page.get("nextCursor")
            if cursor is None:
                return

    async def get(self, id: str) -> api.InspectedDeadLetter:
        """A dead letter with its change."""
        request = Request(
            "GET",
            "/v1/dead-letters/{id}",
            params={"id": id},
            repeat="always",
        )
        return cast(api.InspectedDeadLetter, await self._transport.json(request))

    async def replay(self, id: str) -> api.ReplayedDeadLetter:
        """Tries to apply the change again."""
        request = Request(
            "POST",
            "/v1/dead-letters/{id}/replay",
            params={"id": id},
        )
        return cast(api.ReplayedDeadLetter, await self._transport.json(request))

    async def discard(self, id: str) -> None:
        """Discards the dead letter. Its change is not applied."""
        request = Request(
            "DELETE",
            "/v1/dead-letters/{id}",
            params={"id": id},
        )
        await self._transport.json(request)


class AsyncReplicationCalls(AsyncCalls):
    async def lag(self) -> api.Lag:
        """How far each edge is behind."""
        request = Request(
            "GET",
            "/v1/replication/lag",
            repeat="always",
        )
        return cast(api.Lag, await self._transport.json(request))

    async def replicas(self) -> Sequence[api.Replica]:
        """The replicas."""
        request = Request(
            "GET",
            "/v1/replication/replicas",
            repeat="always",
        )
        return cast(Sequence[api.Replica], (await self._transport.json(request))["items"])

    async def throttle(self) -> api.Throttle:
        """The bandwidth limits of edges."""
        request = Request(
            "GET",
            "/v1/replication/throttle",
            repeat="always",
        )
        return cast(api.Throttle, await self._transport.json(request))

    async def set_throttle(
        self,
        *,
        bytes_per_second: int | None | Unset = UNSET,
        total_bytes_per_second: int | None | Unset = UNSET,
        if_match: str | None = None,
    ) -> api.Throttle:
        """Sets the bandwidth limits of edges. Fields that are left out do not change. Null removes a limit (in
        gRPC: 0).

        Args:
            if_match: The `revision` that the limits must have for this change.
        """
        request = Request(
            "PUT",
            "/v1/replication/throttle",
            headers={"If-Match": if_match},
            body={"bytesPerSecond": bytes_per_second, "totalBytesPerSecond": total_bytes_per_second},
            nullable=["bytesPerSecond", "totalBytesPerSecond"],
        )
        return cast(api.Throttle, await self._transport.json(request))

    async def add_replica(
        self,
        name: str,
        url: str,
        *,
        zone: str | None = None,
        weight: float | None = None,
        allow: api.NewReplicaAllow | None = None,
        takes_shards: bool | None = None,
    ) -> api.StartedJob:
        """Adds a node to the running cluster.

        Args:
            takes_shards: False: the node joins no replica set, until a resize gives it shards.
        """
        request = Request(
            "POST",
            "/v1/replication/replicas",
            body={
                "name": name,
                "url": url,
                "zone": zone,
                "weight": weight,
                "allow": allow,
                "takesShards": takes_shards,
            },
        )
        return cast(api.StartedJob, await self._transport.json(request))

    async def resize(
        self,
        *,
        add: Sequence[api.JoiningNode] | None = None,
        give_shards: Sequence[str] | None = None,
        remove: Sequence[str] | None = None,
    ) -> api.StartedJob:
        """Adds or removes several nodes, and moves the shards once.

        Args:
            add: Databases that join, in this order.
            give_shards: Nodes that have joined without shards, and now get their share.
            remove: Nodes that leave. No node can join in the same call.
        """
        request = Request(
            "POST",
            "/v1/replication/resize",
            body={"add": add, "giveShards": give_shards, "remove": remove},
        )
        return cast(api.StartedJob, await self._transport.json(request))

    async def remove_replica(
        self,
        node: str,
        *,
        lost: bool | None = None,
        despite: str | None = None,
        topics: Literal["keep", "delete"] | None = None,
    ) -> api.StartedJob:
        """Removes a node from the cluster, after it has sent its changes to the other nodes. With lost=true,
        removes a lost node.

        Args:
            lost: The node cannot be reached and will not return.
            despite: What answers at the address of the lost node, if its data is gone although something
                answers.
            topics: With Kafka: whether the topics of the node are deleted.
        """
        request = Request(
            "DELETE",
            "/v1/replication/replicas/{node}",
            params={"node": node},
            query={"lost": lost, "despite": despite, "topics": topics},
        )
        return cast(api.StartedJob, await self._transport.json(request))

    async def sync_replica(self, node: str) -> api.StartedJob:
        """Copies the states of all keys from all other nodes to a node."""
        request = Request(
            "POST",
            "/v1/replication/replicas/{node}/sync",
            params={"node": node},
        )
        return cast(api.StartedJob, await self._transport.json(request))

    async def verify(
        self,
        *,
        collection: str | None = None,
        deep: bool | None = None,
        repair: str | None = None,
    ) -> api.StartedJob:
        """Compares the nodes, and repairs differences if asked to.

        Args:
            collection: Default: all collections.
            deep: Also compares the values of rows, not only versions.
            repair: `none`, `merge` or `prefer:<node>`.
        """
        request = Request(
            "POST",
            "/v1/verify",
            body={"collection": collection, "deep": deep, "repair": repair},
        )
        return cast(api.StartedJob, await self._transport.json(request))

    async def preflight(self) -> api.StartedJob:
        """Checks whether the databases have what replication needs."""
        request = Request(
            "POST",
            "/v1/preflight",
        )
        return cast(api.StartedJob, await self._transport.json(request))

    async def schema_changes(self) -> api.SchemaChanges:
        """The schemas whose changes are replicated, and how far each node is."""
        request = Request(
            "GET",
            "/v1/schema-changes",
            repeat="always",
        )
        return cast(api.SchemaChanges, await self._transport.json(request))

    async def replicate_schema_changes(
        self,
        *,
        schemas: Sequence[str] | None = None,
        node: str | None = None,
    ) -> api.SchemaChanges:
        """Replicates the changes of further schemas, or makes another node the schema node.

        Args:
            schemas: The schemas to add.
            node: Default: the present schema node, or the first node.
        """
        request = Request(
            "POST",
            "/v1/schema-changes",
            body={"schemas": schemas, "node": node},
            repeat="always",
        )
        return cast(api.SchemaChanges, await self._transport.json(request))

    async def stop_schema_changes(self) -> None:
        """Stops replicating schema changes. The tables stay collections."""
        request = Request(
            "DELETE",
            "/v1/schema-changes",
            repeat="always",
        )
        await self._transport.json(request)


class AsyncClusterCalls(AsyncCalls):
    async def leader(self) -> api.Leader:
        """The node that leads the decisions of the cluster."""
        request = Request(
            "GET",
            "/v1/cluster/leader",
            repeat="always",
        )
        return cast(api.Leader, await self._transport.json(request))

    async def transfer_leader(self, *, to: str | None = None) -> api.Leader:
        """Hands the leadership to another voter.

        Args:
            to: Default: any other voter.
        """
        request = Request(
            "POST",
            "/v1/cluster/leader/transfer",
            body={"to": to},
        )
        return cast(api.Leader, await self._transport.json(request))

    async def resume_voters(self) -> api.Resumed:
        """Lets voters that wait after a restart take part without the missing ones. All leases end then."""
        request = Request(
            "POST",
            "/v1/cluster/resume",
            repeat="always",
        )
        return cast(api.Resumed, await self._transport.json(request))

    async def topology(self, *, since: int | None = None, timeout_ms: int | None = None) -> api.Topology:
        """What the cluster has decided about nodes, collections and shards, with the lag of each node.

        Args:
            since: Waits for a greater index. If none comes in time, the answer is the present topology.
            timeout_ms: How long to wait. Default: 25000.
        """
        request = Request(
            "GET",
            "/v1/cluster/topology",
            query={"since": since, "timeoutMs": timeout_ms},
            repeat="always",
            waits_ms=25000,
        )
        return cast(api.Topology, await self._transport.json(request))

    async def history(self, *, limit: int | None = None, cursor: str | None = None) -> Sequence[api.Decision]:
        """The last 1,000 decisions of the cluster, and who asked for them.

        Args:
            cursor: The `nextCursor` of the previous page.
        """
        request = Request(
            "GET",
            "/v1/cluster/history",
            query={"limit": limit, "cursor": cursor},
            repeat="always",
        )
        return cast(Sequence[api.Decision], (await self._transport.json(request))["items"])

    async def wait_for_stable(self, *, timeout_ms: int | None = None) -> api.Stable:
        """Waits until the cluster has a leader and no change is under way. If not, 504 with the reasons.

        Args:
            timeout_ms: How long to wait. Default: 25000.
        """
        request = Request(
            "GET",
            "/v1/cluster/stable",
            query={"timeoutMs": timeout_ms},
            waits_ms=25000,
        )
        return cast(api.Stable, await self._transport.json(request))

    async def add_learner(
        self,
        name: str,
        *,
        url: str | None = None,
        zone: str | None = None,
        weight: float | None = None,
        allow: api.NewLearnerAllow | None = None,
    ) -> api.StartedJob:
        """Makes a node a learner, which only serves reads. With a url, adds a new node as a learner."""
        request = Request(
            "POST",
            "/v1/cluster/learners",
            body={"name": name, "url": url, "zone": zone, "weight": weight, "allow": allow},
        )
        return cast(api.StartedJob, await self._transport.json(request))

    async def remove_learner(self, name: str) -> api.StartedJob:
        """Promotes a learner to a full node, when it has caught up."""
        request = Request(
            "DELETE",
            "/v1/cluster/learners/{name}",
            params={"name": name},
        )
        return cast(api.StartedJob, await self._transport.json(request))

    async def add_witness(self, name: str, url: str, *, zone: str | None = None) -> api.NodeRole:
        """Adds a database that votes and holds no rows."""
        request = Request(
            "POST",
            "/v1/cluster/witness",
            body={"name": name, "url": url, "zone": zone},
            repeat="always",
        )
        return cast(api.NodeRole, await self._transport.json(request))

    async def remove_witness(self, name: str) -> None:
        """Removes a witness, also one that cannot be reached."""
        request = Request(
            "DELETE",
            "/v1/cluster/witness/{name}",
            params={"name": name},
        )
        await self._transport.json(request)

    async def versions(self) -> api.Versions:
        """The cluster version, and the release of each running gateway and replicator."""
        request = Request(
            "GET",
            "/v1/cluster/versions",
            repeat="always",
        )
        return cast(api.Versions, await self._transport.json(request))

    async def raise_version(self) -> api.Versions:
        """Ends an upgrade: raises the cluster version, if all processes know the new one."""
        request = Request(
            "POST",
            "/v1/cluster/versions/raise",
            repeat="always",
        )
        return cast(api.Versions, await self._transport.json(request))

    async def move_to_kafka(self) -> None:
        """Decides to move from the WAL to Kafka. Replicators that are then restarted with brokers do the move."""
        request = Request(
            "POST",
            "/v1/cluster/move-to-kafka",
            repeat="always",
        )
        await self._transport.json(request)

    async def writer(self) -> api.ClusterWriter:
        """The node that is the writer."""
        request = Request(
            "GET",
            "/v1/cluster/writer",
            repeat="always",
        )
        return cast(api.ClusterWriter, await self._transport.json(request))

    async def move_writer(self, to: str, *, timeout_ms: int | None = None) -> api.ClusterWriter:
        """Makes another node the writer. After a 504, the request is withdrawn.

        Args:
            timeout_ms: How long to wait. Default: 25000.
        """
        request = Request(
            "POST",
            "/v1/cluster/writer/move",
            body={"to": to, "timeoutMs": timeout_ms},
            waits_ms=25000,
        )
        return cast(api.ClusterWriter, await self._transport.json(request))

    async def set_writer_order(self, *, order: Sequence[str] | None = None) -> api.ClusterWriter:
        """Names the nodes that are preferred when the writer fails. The writer does not move.

        Args:
            order: The other nodes follow, the oldest first.
        """
        request = Request(
            "PUT",
            "/v1/cluster/writer/order",
            body={"order": order},
        )
        return cast(api.ClusterWriter, await self._transport.json(request))

    async def set_writer_failover(self, failover: Literal["move", "wait"]) -> api.ClusterWriter:
        """Chooses whether the writer moves or waits when its node cannot be reached.

        Args:
            failover: Whether another node opens as the writer if it cannot read the log of the failed one.
        """
        request = Request(
            "PUT",
            "/v1/cluster/writer/failover",
            body={"failover": failover},
        )
        return cast(api.ClusterWriter, await self._transport.json(request))

    async def late_transactions(
        self,
        *,
        limit: int | None = None,
        cursor: str | None = None,
    ) -> api.LateTransactionPage:
        """The transactions of failed writers that arrived after the next writer had opened.

        Args:
            cursor: The `nextCursor` of the previous page.
        """
        request = Request(
            "GET",
            "/v1/cluster/writer/late",
            query={"limit": limit, "cursor": cursor},
            repeat="always",
        )
        return cast(api.LateTransactionPage, await self._transport.json(request))

    async def late_transaction(
        self,
        id: str,
        *,
        limit: int | None = None,
        cursor: str | None = None,
    ) -> api.InspectedLateTransaction:
        """A late transaction with its rows, and what has become of each.

        Args:
            cursor: The `nextCursor` of the previous page.
        """
        request = Request(
            "GET",
            "/v1/cluster/writer/late/{id}",
            params={"id": id},
            query={"limit": limit, "cursor": cursor},
            repeat="always",
        )
        return cast(api.InspectedLateTransaction, await self._transport.json(request))

    async def dismiss_late_transactions(self, *, through: str | None = None) -> api.LateTransactionPage:
        """Deletes the records of late transactions, so that health no longer reports them. No row changes.

        Args:
            through: Only this transaction, and the earlier ones of its node. Default: all, also the unknown
                ones.
        """
        request = Request(
            "POST",
            "/v1/cluster/writer/late/dismiss",
            body={"through": through},
        )
        return cast(api.LateTransactionPage, await self._transport.json(request))

    async def writers(self, collection: str) -> Sequence[api.ShardWriter]:
        """The node that writes each shard of a leased collection."""
        request = Request(
            "GET",
            "/v1/cluster/writers/{collection}",
            params={"collection": collection},
            repeat="always",
        )
        return cast(Sequence[api.ShardWriter], (await self._transport.json(request))["items"])

    async def transfer_writers(
        self,
        collection: str,
        to: str | None,
        *,
        shards: Sequence[int] | None = None,
        timeout_ms: int | None = None,
    ) -> Sequence[api.ShardWriter]:
        """Lets another node write shards of a collection with a replication factor. After a 504, the choice stays.

        Args:
            to: Null: the order of placement decides again.
            shards: Default: all shards that the node holds.
            timeout_ms: How long to wait. Default: 25000.
        """
        request = Request(
            "POST",
            "/v1/cluster/writers/{collection}/transfer",
            params={"collection": collection},
            body={"to": to, "shards": shards, "timeoutMs": timeout_ms},
            nullable=["to"],
            waits_ms=25000,
        )
        return cast(Sequence[api.ShardWriter], (await self._transport.json(request))["items"])

    async def shards(self, collection: str) -> Sequence[api.Shard]:
        """The shards of a collection, their replicas, and the number of rows."""
        request = Request(
            "GET",
            "/v1/cluster/shards/{collection}",
            params={"collection": collection},
            repeat="always",
        )
        return cast(Sequence[api.Shard], (await self._transport.json(request))["items"])

    async def shard_of(self, collection: str, key: str) -> api.ShardOfKey:
        """The shard of a key."""
        request = Request(
            "GET",
            "/v1/cluster/shards/{collection}/of/{key}",
            params={"collection": collection, "key": key},
            repeat="always",
        )
        return cast(api.ShardOfKey, await self._transport.json(request))

    async def move_shard(self, collection: str, shard: str, from_: str, to: str) -> api.StartedJob:
        """Moves a shard from one node to another."""
        request = Request(
            "POST",
            "/v1/cluster/shards/{collection}/{shard}/move",
            params={"collection": collection, "shard": shard},
            body={"from": from_, "to": to},
        )
        return cast(api.StartedJob, await self._transport.json(request))

    async def rebalance(
        self,
        *,
        dry_run: bool | None = None,
        by: Literal["count", "bytes", "load"] | None = None,
    ) -> api.RebalancePlan | api.StartedJob:
        """Spreads the shards evenly over the nodes, or shows how it would do that.

        Args:
            dry_run: Answers with the plan, and changes nothing.
            by: The plan evens out this measure between the nodes. Default: count.
        """
        request = Request(
            "POST",
            "/v1/cluster/rebalance",
            body={"dryRun": dry_run, "by": by},
        )
        return cast(api.RebalancePlan | api.StartedJob, await self._transport.json(request))

    async def rebalance_mode(self) -> api.RebalanceMode:
        """Whether the cluster rebalances by itself."""
        request = Request(
            "GET",
            "/v1/cluster/rebalance/mode",
            repeat="always",
        )
        return cast(api.RebalanceMode, await self._transport.json(request))

    async def set_rebalance_mode(self, mode: Literal["off", "suggest", "on", "load"] | None) -> api.RebalanceMode:
        """Sets whether the cluster rebalances by itself.

        Args:
            mode: With null, PGQUORUM_REBALANCE applies again.
        """
        request = Request(
            "PUT",
            "/v1/cluster/rebalance/mode",
            body={"mode": mode},
            nullable=["mode"],
            repeat="always",
        )
        return cast(api.RebalanceMode, await self._transport.json(request))

    async def hot_shards(self) -> Sequence[api.HotShard]:
        """The shards that get far more requests than the others of their collection."""
        request = Request(
            "GET",
            "/v1/cluster/hot-shards",
            repeat="always",
        )
        return cast(Sequence[api.HotShard], (await self._transport.json(request))["items"])

    async def nodes(self) -> Sequence[api.Node]:
        """The nodes of the cluster."""
        request = Request(
            "GET",
            "/v1/cluster/nodes",
            repeat="always",
        )
        return cast(Sequence[api.Node], (await self._transport.json(request))["items"])

    async def health(self) -> api.Health:
        """Whether the cluster is healthy, and its problems."""
        request = Request(
            "GET",
            "/v1/cluster/health",
            repeat="always",
        )
        return cast(api.Health, await self._transport.json(request))

    async def overview(self) -> api.Overview:
        """Health, the leader, the nodes and what flows between them, in one answer."""
        request = Request(
            "GET",
            "/v1/overview",
            repeat="always",
        )
        return cast(api.Overview, await self._transport.json(request))

    async def traffic(self, *, range_ms: int | None = None) -> api.Traffic:
        """Writes per second and lag over the last hours.

        Args:
            range_ms: How far to look back. Default: 3600000.
        """
        request = Request(
            "GET",
            "/v1/cluster/traffic",
            query={"rangeMs": range_ms},
            repeat="always",
        )
        return cast(api.Traffic, await self._transport.json(request))


class AsyncLeasesCalls(AsyncCalls):
    async def list(
        self,
        *,
        prefix: str | None = None,
        limit: int | None = None,
        cursor: str | None = None,
    ) -> api.LeasePage:
        """The leases that are held.

        Args:
            prefix: The beginning of the resources. `pgquorum:` lists pgquorum's own leases.
            cursor: The `nextCursor` of the previous page.
        """
        request = Request(
            "GET",
            "/v1/leases",
            query={"prefix": prefix, "limit": limit, "cursor": cursor},
            repeat="always",
        )
        return cast(api.LeasePage, await self._transport.json(request))

    async def all(self, *, prefix: str | None = None, limit: int | None = None) -> AsyncIterator[api.LeaseInfo]:
        """The items of all pages of `list`. `limit` is the size of a page."""
        cursor: str | None = None
        while True:
            page = await self.list(
                prefix=prefix,
                limit=limit,
                cursor=cursor,
            )
            for item in page["items"]:
                yield item
            cursor = page.get("nextCursor")
            if cursor is None:
                return

    async def get(self, resource: str, *, wait: str | None = None, timeout_ms: int | None = None) -> api.LeaseState:
        """Who holds a resource.

        Args:
            wait: Waits until this epoch is over. If it lasts too long, the answer still has it.
            timeout_ms: How long to wait. Default: 25000.
        """
        request = Request(
            "GET",
            "/v1/leases/{resource}",
            params={"resource": resource},
            query={"wait": wait, "timeoutMs": timeout_ms},
            repeat="always",
            waits_ms=25000,
        )
        return cast(api.LeaseState, await self._transport.json(request))

    async def _acquire(
        self,
        resource: str,
        holder: str,
        *,
        ttl_ms: int | None = None,
        wait_ms: int | None = None,
        idempotency_key: str | None = None,
    ) -> api.LeaseInfo:
        """Acquires a lease. If somebody else holds it, 409 `lease_held` with the fields of that lease.

        Args:
            holder: A name for people. Two callers with the same name do not share a lease.
            ttl_ms: The lease ends if it is not renewed for this long. Default: 10000.
            wait_ms: How long to wait in line while somebody else holds the lease. Default: 0.
            idempotency_key: A repeated request with the same key and holder gets the lease that the first one
                was granted.
        """
        request = Request(
            "POST",
            "/v1/leases/{resource}",
            params={"resource": resource},
            headers={"Idempotency-Key": idempotency_key},
            body={"holder": holder, "ttlMs": ttl_ms, "waitMs": wait_ms},
            repeat="always",
            waits_ms=25000,
        )
        return cast(api.LeaseInfo, await self._transport.json(request))

    async def renew(self, resource: str, epoch: api.Id) -> api.LeaseInfo:
        """Keeps a lease for another TTL, through any gateway. If it is over, 410 `lease_lost`.

        Args:
            epoch: The epoch with which the lease was granted.
        """
        request = Request(
            "PUT",
            "/v1/leases/{resource}",
            params={"resource": resource},
            body={"epoch": epoch},
            repeat="always",
            waits_ms=25000,
        )
        return cast(api.LeaseInfo, await self._transport.json(request))

    async def release(self, resource: str, *, epoch: str | None = None) -> None:
        """Ends a lease. The query or the body names its epoch. If it is over, 410 `lease_lost`."""
        request = Request(
            "DELETE",
            "/v1/leases/{resource}",
            params={"resource": resource},
            query={"epoch": epoch},
            repeat="always",
        )
        await self._transport.json(request)

    async def transfer(self, resource: str, epoch: api.Id, to: str) -> api.LeaseInfo:
        """Hands a lease to a holder that waits for it, ahead of the others.

        Args:
            epoch: The epoch with which the lease was granted.
            to: A holder that waits for the lease.
        """
        request = Request(
            "POST",
            "/v1/leases/{resource}/transfer",
            params={"resource": resource},
            body={"epoch": epoch, "to": to},
            repeat="always",
        )
        return cast(api.LeaseInfo, await self._transport.json(request))


class AsyncJobsCalls(AsyncCalls):
    async def list(
        self,
        *,
        state: api.JobState | None = None,
        kind: str | None = None,
        limit: int | None = None,
        cursor: str | None = None,
    ) -> api.JobPage:
        """Jobs, newest first.

        Args:
            cursor: The `nextCursor` of the previous page.
        """
        request = Request(
            "GET",
            "/v1/jobs",
            query={"state": state, "kind": kind, "limit": limit, "cursor": cursor},
            repeat="always",
        )
        return cast(api.JobPage, await self._transport.json(request))

    async def all(
        self,
        *,
        state: api.JobState | None = None,
        kind: str | None = None,
        limit: int | None = None,
    ) -> AsyncIterator[api.Job]:
        """The items of all pages of `list`. `limit` is the size of a page."""
        cursor: str | None = None
        while True:
            page = await self.list(
                state=state,
                kind=kind,
                limit=limit,
                cursor=cursor,
            )
            for item in page["items"]:
                yield item
            cursor = page.get("nextCursor")
            if cursor is None:
                return

    async def get(self, id: str) -> api.Job:
        """A job, with its progress and its result."""
        request = Request(
            "GET",
            "/v1/jobs/{id}",
            params={"id": id},
            repeat="always",
        )
        return cast(api.Job, await self._transport.json(request))

    async def cancel(self, id: str) -> api.StartedJob:
        """Cancels a job."""
        request = Request(
            "DELETE",
            "/v1/jobs/{id}",
            params={"id": id},
            repeat="always",
        )
        return cast(api.StartedJob, await self._transport.json(request))


class AsyncEmbeddedCalls(AsyncCalls):
    async def nodes(self) -> Sequence[api.EmbeddedNode]:
        """The embedded nodes. The list is empty if the cluster runs on other databases."""
        request = Request(
            "GET",
            "/v1/embedded/nodes",
            repeat="always",
        )
        return cast(Sequence[api.EmbeddedNode], (await self._transport.json(request))["items"])

    async def stop(self, node: str) -> api.EmbeddedNode:
        """Stops the Postgres of an embedded node, unless the cluster would lose its majority."""
        request = Request(
            "POST",
            "/v1/embedded/nodes/{node}/stop",
            params={"node": node},
            repeat="always",
        )
        return cast(api.EmbeddedNode, await self._transport.json(request))

    async def start(self, node: str) -> api.EmbeddedNode:
        """Starts the Postgres of an embedded node that was stopped."""
        request = Request(
            "POST",
            "/v1/embedded/nodes/{node}/start",
            params={"node": node},
            repeat="always",
        )
        return cast(api.EmbeddedNode, await self._transport.json(request))

    async def links(self) -> Sequence[api.EmbeddedLink]:
        """The simulated links between the zones. The list is empty without PGQUORUM_ROUND_TRIP_MS."""
        request = Request(
            "GET",
            "/v1/embedded/links",
            repeat="always",
        )
        return cast(Sequence[api.EmbeddedLink], (await self._transport.json(request))["items"])

    async def change_links(
        self,
        *,
        zones: Sequence[str] | None = None,
        cut: bool | None = None,
        round_trip_ms: int | None = None,
    ) -> api.EmbeddedLinkPage:
        """Cuts, heals or delays simulated links between the zones.

        Args:
            zones: Two zones mean the link between them, and one zone means its links. Default: all links.
            cut: A link that is cut drops all data, and reports no error.
        """
        request = Request(
            "POST",
            "/v1/embedded/links",
            body={"zones": zones, "cut": cut, "roundTripMs": round_trip_ms},
            repeat="always",
        )
        return cast(api.EmbeddedLinkPage, await self._transport.json(request))

    async def catch_up(self) -> api.EmbeddedCatchUp:
        """Waits until each embedded node has applied all earlier writes and schema changes of the others."""
        request = Request(
            "GET",
            "/v1/embedded/catch-up",
            repeat="always",
        )
        return cast(api.EmbeddedCatchUp, await self._transport.json(request))

    async def make_conflict(
        self,
        collection: str,
        id: str,
        first: api.Metadata,
        second: api.Metadata,
    ) -> api.ConflictingNodes:
        """Makes a conflict: two embedded nodes change the metadata of a row, and neither has seen the other.

        Args:
            first: The fields that the first node sets. This write usually loses.
            second: The fields that the second node sets.
        """
        request = Request(
            "POST",
            "/v1/embedded/conflict",
            body={"collection": collection, "id": id, "first": first, "second": second},
        )
        return cast(api.ConflictingNodes, await self._transport.json(request))


class AsyncAccessCalls(AsyncCalls):
    async def get(self) -> api.Access:
        """Who the caller is, and which operations it may call."""
        request = Request(
            "GET",
            "/v1/access",
            repeat="always",
        )
        return cast(api.Access, await self._transport.json(request))


class AsyncBackupsCalls(AsyncCalls):
    async def create(self, *, collections: Sequence[str] | None = None, target: str | None = None) -> api.StartedJob:
        """Makes a backup, while everybody goes on writing.

        Args:
            collections: Default: all collections.
            target: A folder of the servers, or `s3://bucket/prefix`. Default: PGQUORUM_BACKUP_TARGET.
        """
        request = Request(
            "POST",
            "/v1/backups",
            body={"collections": collections, "target": target},
        )
        return cast(api.StartedJob, await self._transport.json(request))

    async def list(
        self,
        *,
        limit: int | None = None,
        cursor: str | None = None,
        target: str | None = None,
    ) -> api.BackupPage:
        """The backups in a target, newest first.

        Args:
            cursor: The `nextCursor` of the previous page.
            target: A folder of the servers, or `s3://bucket/prefix`. Default: PGQUORUM_BACKUP_TARGET.
        """
        request = Request(
            "GET",
            "/v1/backups",
            query={"limit": limit, "cursor": cursor, "target": target},
            repeat="always",
        )
        return cast(api.BackupPage, await self._transport.json(request))

    async def all(self, *, limit: int | None = None, target: str | None = None) -> AsyncIterator[api.Backup]:
        """The items of all pages of `list`. `limit` is the size of a page."""
        cursor: str | None = None
        while True:
            page = await self.list(
                limit=limit,
                cursor=cursor,
                target=target,
            )
            for item in page["items"]:
                yield item
            cursor = page.get("nextCursor")
            if cursor is None:
                return

    async def verify(self, id: str, *, target: str | None = None, restore: bool | None = None) -> api.StartedJob:
        """Checks the files of a backup and of its archive, and restores it on trial if asked to.

        Args:
            target: A folder of the servers, or `s3://bucket/prefix`. Default: PGQUORUM_BACKUP_TARGET.
            restore: Also restores into throw-away nodes, and compares.
        """
        request = Request(
            "POST",
            "/v1/backups/{id}/verify",
            params={"id": id},
            body={"target": target, "restore": restore},
        )
        return cast(api.StartedJob, await self._transport.json(request))

    async def restore(
        self,
        *,
        backup: str | None = None,
        target: str | None = None,
        to: api.RestoreMoment | None = None,
        collections: Sequence[str] | None = None,
        as_: str | None = None,
        dry_run: bool | None = None,
        allow_incomplete: bool | None = None,
    ) -> api.StartedJob:
        """Restores a backup, to its newest state or to a moment.

        Args:
            backup: Default: the backup that comes closest to the moment.
            target: A folder of the servers, or `s3://bucket/prefix`. Default: PGQUORUM_BACKUP_TARGET.
            to: Default: the newest state.
            collections: Default: all of the backup.
            as_: Restores one collection under this name.
            dry_run: Reports what the restore would change, and changes nothing.
            allow_incomplete: Overwrites rows also if writes from before the moment may be missing. A dry run
                names them.
        """
        request = Request(
            "POST",
            "/v1/restores",
            body={
                "backup": backup,
                "target": target,
                "to": to,
                "collections": collections,
                "as": as_,
                "dryRun": dry_run,
                "allowIncomplete": allow_incomplete,
            },
        )
        return cast(api.StartedJob, await self._transport.json(request))

    async def schedule(self) -> api.BackupScheduleStatus:
        """The schedule of backups, with its last and its next backup."""
        request = Request(
            "GET",
            "/v1/backups/schedule",
            repeat="always",
        )
        return cast(api.BackupScheduleStatus, await self._transport.json(request))

    async def set_schedule(
        self,
        every_ms: int,
        keep: api.BackupRetention,
        *,
        target: str | None = None,
        verify: Literal["off", "files", "restore"] | None = None,
    ) -> api.BackupScheduleStatus:
        """Sets the schedule of backups, and so switches on the archive of changes.

        Args:
            every_ms: The time from the start of one backup to the start of the next.
            target: A folder of the servers, or `s3://bucket/prefix`. Default: PGQUORUM_BACKUP_TARGET.
            verify: Checks the `files` of each backup, or also tries a `restore`. Default: `off`.
        """
        request = Request(
            "PUT",
            "/v1/backups/schedule",
            body={"everyMs": every_ms, "keep": keep, "target": target, "verify": verify},
            repeat="always",
        )
        return cast(api.BackupScheduleStatus, await self._transport.json(request))

    async def delete_schedule(self) -> None:
        """Ends the schedule and the archive of changes. The backups stay."""
        request = Request(
            "DELETE",
            "/v1/backups/schedule",
            repeat="always",
        )
        await self._transport.json(request)


class AsyncTableTopicsCalls(AsyncCalls):
    async def list(self) -> Sequence[api.TableTopic]:
        """The collections that have a table topic, with its lag and its comparisons."""
        request = Request(
            "GET",
            "/v1/table-topics",
            repeat="always",
        )
        return cast(Sequence[api.TableTopic], (await self._transport.json(request))["items"])

    async def set(
        self,
        collection: str,
        *,
        format: Literal["debezium", "debezium-schema"] | None = None,
        partitions: int | None = None,
    ) -> api.TableTopic:
        """Publishes all rows of a collection to a compacted topic. For an existing topic, starts a comparison.

        Args:
            format: Kafka Connect needs the schema in each message. Default: `debezium-schema`.
            partitions: Fixed when the topic is made. Default: 1.
        """
        request = Request(
            "PUT",
            "/v1/table-topics/{collection}",
            params={"collection": collection},
            body={"format": format, "partitions": partitions},
            repeat="always",
        )
        return cast(api.TableTopic, await self._transport.json(request))

    async def delete(self, collection: str) -> None:
        """Stops publishing a collection. Its topic stays in Kafka."""
        request = Request(
            "DELETE",
            "/v1/table-topics/{collection}",
            params={"collection": collection},
            repeat="always",
        )
        await self._transport.json(request)


class AsyncDocumentsCalls(AsyncCalls):
    async def _put(
        self,
        collection: str,
        source: str,
        text: str,
        *,
        consistency: api.Consistency | None = None,
        timeout_ms: int | None = None,
        on_timeout: Literal["fail", "degrade"] | None = None,
        copies: int | None = None,
        zones: int | None = None,
        coordinator: Literal["primary", "nearest"] | None = None,
        format: Literal["markdown", "text"] | None = None,
        title: str | None = None,
        metadata: api.Metadata | None = None,
        passage_tokens: int | None = None,
        lease: Fence | None = None,
    ) -> api.WrittenDocument:
        """Splits a text into passages, which replace those of its source. Embeds only what has changed. Refuses
        consistency `one` and `onTimeout=degrade`.

        Args:
            timeout_ms: How long the gateway tries before it fails with timeout.
            copies: The write also waits until this many replicas have it. Default: that of the collection, or
                else 1.
            zones: The write also waits until it is in this many zones. Default: that of the collection, or else
                1.
            source: The name of the document, such as its path or its URL.
            text: An empty text removes the passages.
            format: Default: `markdown`. In both formats, a form feed begins a new page.
            title: Default: from the front matter, or the main heading.
            metadata: Each passage gets these fields.
            passage_tokens: The most model tokens of a passage, if the model reads them. Default: 256.
            lease: The write fails with `fenced` unless this lease is still held.
        """
        request = Request(
            "PUT",
            "/v1/collections/{collection}/documents",
            params={"collection": collection},
            query={
                "consistency": consistency,
                "timeoutMs": timeout_ms,
                "onTimeout": on_timeout,
                "copies": copies,
                "zones": zones,
                "coordinator": coordinator,
            },
            headers={"Lease": lease},
            body={
                "source": source,
                "text": text,
                "format": format,
                "title": title,
                "metadata": metadata,
                "passageTokens": passage_tokens,
            },
            repeat="always",
            waits_ms=60000,
        )
        return cast(api.WrittenDocument, await self._transport.json(request))

    async def list(
        self,
        collection: str,
        *,
        prefix: str | None = None,
        limit: int | None = None,
        cursor: str | None = None,
        token: str | None = None,
        timeout_ms: int | None = None,
    ) -> api.DocumentPage:
        """The documents of a collection, with the numbers of their passages.

        Args:
            prefix: Only sources that begin with this text.
            cursor: The `nextCursor` of the previous page.
            token: The token from the answer to a write. The answer then includes that write.
            timeout_ms: How long the gateway tries before it fails with timeout.
        """
        request = Request(
            "GET",
            "/v1/collections/{collection}/documents",
            params={"collection": collection},
            query={"prefix": prefix, "limit": limit, "cursor": cursor, "token": token, "timeoutMs": timeout_ms},
            repeat="always",
        )
        return cast(api.DocumentPage, await self._transport.json(request))

    async def all(
        self,
        collection: str,
        *,
        prefix: str | None = None,
        limit: int | None = None,
        token: str | None = None,
        timeout_ms: int | None = None,
    ) -> AsyncIterator[api.ListedDocument]:
        """The items of all pages of `list`. `limit` is the size of a page."""
        cursor: str | None = None
        while True:
            page = await self.list(
                collection=collection,
                prefix=prefix,
                limit=limit,
                cursor=cursor,
                token=token,
                timeout_ms=timeout_ms,
            )
            for item in page["items"]:
                yield item
            cursor = page.get("nextCursor")
            if cursor is None:
                return

    async def delete(
        self,
        collection: str,
        source: str,
        *,
        consistency: api.Consistency | None = None,
        timeout_ms: int | None = None,
        on_timeout: Literal["fail", "degrade"] | None = None,
        copies: int | None = None,
        zones: int | None = None,
        coordinator: Literal["primary", "nearest"] | None = None,
        lease: Fence | None = None,
    ) -> api.WrittenDocument:
        """Removes the passages of a document, if there are any. Refuses consistency `one` and `onTimeout=degrade`.

        Args:
            source: The name of the document, such as its path or its URL.
            timeout_ms: How long the gateway tries before it fails with timeout.
            copies: The write also waits until this many replicas have it. Default: that of the collection, or
                else 1.
            zones: The write also waits until it is in this many zones. Default: that of the collection, or else
                1.
            lease: The write fails with `fenced` unless this lease is still held.
        """
        request = Request(
            "DELETE",
            "/v1/collections/{collection}/documents",
            params={"collection": collection},
            query={
                "source": source,
                "consistency": consistency,
                "timeoutMs": timeout_ms,
                "onTimeout": on_timeout,
                "copies": copies,
                "zones": zones,
                "coordinator": coordinator,
            },
            headers={"Lease": lease},
            repeat="always",
            waits_ms=60000,
        )
        return cast(api.WrittenDocument, await self._transport.json(request))


class AsyncTransactionsCalls(AsyncCalls):
    async def begin(
        self,
        *,
        consistency: api.Consistency | None = None,
        timeout_ms: int | None = None,
    ) -> api.BegunTransaction:
        """Begins a transaction.

        Args:
            timeout_ms: The transaction is rolled back if it is still open after this time.
        """
        request = Request(
            "POST",
            "/v1/transactions",
            query={"consistency": consistency, "timeoutMs": timeout_ms},
        )
        return cast(api.BegunTransaction, await self._transport.json(request))

    async def execute(
        self,
        transaction: str,
        op: Literal["upsert", "patch", "delete", "get", "check"],
        collection: str,
        *,
        timeout_ms: int | None = None,
        vectors: Sequence[api.VectorItem] | None = None,
        id: api.Id | None = None,
        ids: Sequence[api.Id] | None = None,
        metadata: api.Metadata | None = None,
        embedding: api.EmbeddingInput | None | Unset = UNSET,
        crdt: Mapping[str, api.CrdtOperation] | None = None,
        if_match: str | None = None,
        filter: Mapping[str, Any] | None | Unset = UNSET,
        all: bool | None = None,
        for_update: bool | None = None,
        exists: bool | None = None,
    ) -> api.OperationResult:
        """Runs one operation in a transaction. If it is refused or fails, the transaction is rolled back.

        Args:
            timeout_ms: How long the gateway tries before it fails with timeout.
            vectors: For upsert.
            id: For patch and check.
            ids: For delete and get.
            metadata: A JSON merge patch.
            if_match: For patch and check: the version that the row must have.
            all: Allows a filter that is missing or empty, and so means all rows.
            for_update: For get: locks the ids, also those without a row.
            exists: For check: whether the id must have a row, or must have none.
        """
        request = Request(
            "POST",
            "/v1/transactions/{transaction}/execute",
            params={"transaction": transaction},
            query={"timeoutMs": timeout_ms},
            body={
                "op": op,
                "collection": collection,
                "vectors": vectors,
                "id": id,
                "ids": ids,
                "metadata": metadata,
                "embedding": embedding,
                "crdt": crdt,
                "ifMatch": if_match,
                "filter": filter,
                "all": all,
                "forUpdate": for_update,
                "exists": exists,
            },
            nullable=["embedding", "filter"],
            sends=["vectors.embedding", "embedding"],
            receives=["vectors.embedding"],
            repeat="never",
        )
        return cast(api.OperationResult, await self._transport.json(request))

    async def commit(
        self,
        transaction: str,
        *,
        consistency: api.Consistency | None = None,
        timeout_ms: int | None = None,
        on_timeout: Literal["fail", "degrade"] | None = None,
        copies: int | None = None,
        zones: int | None = None,
        lease: Fence | None = None,
        idempotency_key: str | None = None,
    ) -> api.CommittedTransaction:
        """Commits a transaction. A repeated commit writes nothing again, and tells the outcome.

        Args:
            timeout_ms: How long the gateway tries before it fails with timeout.
            copies: The write also waits until this many replicas have it. Default: that of the collection, or
                else 1.
            zones: The write also waits until it is in this many zones. Default: that of the collection, or else
                1.
            lease: The write fails with `fenced` unless this lease is still held.
            idempotency_key: A repeated request with the same key and body writes nothing again, and gets the
                first answer.
        """
        request = Request(
            "POST",
            "/v1/transactions/{transaction}/commit",
            params={"transaction": transaction},
            query={
                "consistency": consistency,
                "timeoutMs": timeout_ms,
                "onTimeout": on_timeout,
                "copies": copies,
                "zones": zones,
            },
            headers={"Lease": lease, "Idempotency-Key": idempotency_key},
            repeat="always",
        )
        return cast(api.CommittedTransaction, await self._transport.json(request))

    async def rollback(self, transaction: str, *, timeout_ms: int | None = None) -> None:
        """Rolls a transaction back.

        Args:
            timeout_ms: How long the gateway tries before it fails with timeout.
        """
        request = Request(
            "POST",
            "/v1/transactions/{transaction}/rollback",
            params={"transaction": transaction},
            query={"timeoutMs": timeout_ms},
            repeat="always",
        )
        await self._transport.json(request)

    async def _run(
        self,
        operations: Sequence[api.OperationFields],
        *,
        consistency: api.Consistency | None = None,
        timeout_ms: int | None = None,
        on_timeout: Literal["fail", "degrade"] | None = None,
        copies: int | None = None,
        zones: int | None = None,
        lease: Fence | None = None,
        idempotency_key: str | None = None,
    ) -> api.TransactionResults:
        """Runs operations in one transaction, and commits it.

        Args:
            timeout_ms: How long the gateway tries before it fails with timeout.
            copies: The write also waits until this many replicas have it. Default: that of the collection, or
                else 1.
            zones: The write also waits until it is in this many zones. Default: that of the collection, or else
                1.
            lease: The write fails with `fenced` unless this lease is still held.
            idempotency_key: A repeated request with the same key and body writes nothing again, and gets the
                first answer.
        """
        request = Request(
            "POST",
            "/v1/transactions/run",
            query={
                "consistency": consistency,
                "timeoutMs": timeout_ms,
                "onTimeout": on_timeout,
                "copies": copies,
                "zones": zones,
            },
            headers={"Lease": lease, "Idempotency-Key": idempotency_key},
            body={"operations": operations},
            sends=["operations.vectors.embedding", "operations.embedding"],
            receives=["results.vectors.embedding"],
        )
        return cast(api.TransactionResults, await self._transport.json(request))

    async def list(self) -> api.TransactionList:
        """The transactions that are in doubt in the cluster, and those that are open in this gateway."""
        request = Request(
            "GET",
            "/v1/transactions",
            repeat="always",
        )
        return cast(api.TransactionList, await self._transport.json(request))

    async def resolve(self, transaction: str) -> api.ResolvedTransaction:
        """Finishes a transaction in doubt as the cluster has decided. Without a decision, it is aborted."""
        request = Request(
            "POST",
            "/v1/transactions/{transaction}/resolve",
            params={"transaction": transaction},
            repeat="always",
        )
        return cast(api.ResolvedTransaction, await self._transport.json(request))


class AsyncGroups:
    def __init__(self, transport: AsyncTransport) -> None:
        self.collections = AsyncCollectionsCalls(transport)
        self.aliases = AsyncAliasesCalls(transport)
        self.vectors = AsyncVectorsCalls(transport)
        self.conflicts = AsyncConflictsCalls(transport)
        self.clashes = AsyncClashesCalls(transport)
        self.dead_letters = AsyncDeadLettersCalls(transport)
        self.replication = AsyncReplicationCalls(transport)
        self.cluster = AsyncClusterCalls(transport)
        self.leases = AsyncLeasesCalls(transport)
        self.jobs = AsyncJobsCalls(transport)
        self.embedded = AsyncEmbeddedCalls(transport)
        self.access = AsyncAccessCalls(transport)
        self.backups = AsyncBackupsCalls(transport)
        self.table_topics = AsyncTableTopicsCalls(transport)
        self.documents = AsyncDocumentsCalls(transport)
        self.transactions = AsyncTransactionsCalls(transport)
