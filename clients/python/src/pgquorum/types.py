# `npm run generate` makes this file from libs/api.
"""Types of requests and answers. They are dictionaries, with the names that the fields have in JSON.

Answers may have more fields than listed here, and callers without `topology:read` get no fields that name nodes.
"""

from collections.abc import Mapping, Sequence
from typing import Any, Literal, NotRequired, TypeAlias, TypedDict, final
from uuid import UUID

from ._embeddings import Embedding as Embedding
from ._embeddings import EmbeddingInput as EmbeddingInput

Id: TypeAlias = str | int | UUID
"""The id of a row. An integer or a UUID counts as its text. Answers always have the text."""


Metric: TypeAlias = Literal["cosine", "l2", "inner-product", "l1", "hamming", "jaccard"]


VectorType: TypeAlias = Literal["vector", "halfvec", "sparsevec", "bit"]


@final
class CollectionDefinitionPartitioning(TypedDict):
    type: Literal["range"]
    splitPoints: Sequence[str]


Consistency: TypeAlias = Literal["one", "quorum", "all"]
"""How many replicas must confirm a write before it is acknowledged, or how many replicas a read asks."""


CrdtType: TypeAlias = Literal["g-counter", "pn-counter", "lww-register", "or-set"]


@final
class CollectionDefinitionConflicts(TypedDict):
    strategy: Literal["lww", "vector-clock", "crdt", "custom"]
    crdt: NotRequired[Mapping[str, CrdtType]]
    resolver: NotRequired[str]
    cosineTolerance: NotRequired[float]
    clashes: NotRequired[Literal["delete", "merge"]]
    lostWrites: NotRequired[Literal["accept"]]
    counters: NotRequired[Sequence[str]]
    """Columns of an attached table whose concurrent changes add up. The list replaces the former one."""
    merge: NotRequired[Literal["columns"]]
    together: NotRequired[Sequence[Sequence[str]]]
    """With `merge: columns`: groups of columns that change as one, such as a text and its embedding."""


@final
class CollectionDefinitionIndex(TypedDict):
    type: Literal["async"]


@final
class CollectionDefinitionIndex2(TypedDict):
    type: Literal["hnsw"]
    m: int
    efConstruction: int


@final
class CollectionDefinitionIndex3(TypedDict):
    type: Literal["none"]


@final
class CollectionDefinitionTextSearch(TypedDict):
    field: str
    language: str


@final
class CollectionDefinitionTextSearch2(TypedDict):
    column: str
    language: str


@final
class CollectionDefinitionTextSearch3(TypedDict):
    fields: Sequence[str]
    language: str


@final
class Embedder(TypedDict):
    endpoint: str
    model: str
    field: NotRequired[str]
    column: NotRequired[str]
    passagePrefix: NotRequired[str]
    queryPrefix: NotRequired[str]
    dimensions: NotRequired[int]
    isPending: NotRequired[Literal[True]]
    """The embedder starts when all nodes have it."""


@final
class NextEmbedder(TypedDict):
    """The model to which the collection is moving."""

    endpoint: str
    model: str
    field: NotRequired[str]
    column: NotRequired[str]
    passagePrefix: NotRequired[str]
    queryPrefix: NotRequired[str]
    dimensions: NotRequired[int]
    isPending: NotRequired[Literal[True]]
    """The embedder starts when all nodes have it."""
    into: str
    """The column that it fills."""
    dimension: int
    isFilled: NotRequired[Literal[True]]


@final
class CollectionDefinitionSpareColumn(TypedDict):
    name: str
    dimension: int


@final
class CollectionDefinitionTenant(TypedDict):
    field: str


@final
class CollectionDefinitionTenant2(TypedDict):
    column: str


@final
class CollectionDefinitionAttached(TypedDict):
    embedding: str | None
    metadata: str | None
    updatedAt: str | None
    withSchema: NotRequired[Literal[True]]


@final
class CollectionDefinition(TypedDict):
    dimension: int
    metric: Metric
    vectorType: VectorType
    shards: int
    partitioning: NotRequired[CollectionDefinitionPartitioning]
    replicationFactor: NotRequired[int]
    consistency: NotRequired[Consistency]
    copies: NotRequired[int]
    zones: NotRequired[int]
    coordinator: NotRequired[Literal["primary"]]
    readOnly: NotRequired[Literal[True]]
    writes: Literal["any", "leased"]
    conflicts: CollectionDefinitionConflicts
    index: CollectionDefinitionIndex | CollectionDefinitionIndex2 | CollectionDefinitionIndex3
    quantization: NotRequired[Literal["halfvec", "binary"]]
    metadataIndex: NotRequired[Literal[True]]
    rangeFields: NotRequired[Sequence[str]]
    textSearch: (
        NotRequired[CollectionDefinitionTextSearch | CollectionDefinitionTextSearch2 |
        CollectionDefinitionTextSearch3]
    )
    embedder: NotRequired[Embedder]
    nextEmbedder: NotRequired[NextEmbedder]
    spareColumn: NotRequired[CollectionDefinitionSpareColumn]
    """During a move to another model: the vector column that searches do not use."""
    embeddingColumn: NotRequired[str]
    """The column of the vectors, after a move to another model."""
    tenant: NotRequired[CollectionDefinitionTenant | CollectionDefinitionTenant2]
    attached: NotRequired[CollectionDefinitionAttached]


@final
class CollectionTable(TypedDict):
    schema: str
    name: str


@final
class Collection(TypedDict):
    name: str
    definition: CollectionDefinition
    shards: int
    createdAt: str
    table: NotRequired[CollectionTable]
    """The table, if the collection is an attached one."""


@final
class CollectionPage(TypedDict):
    items: Sequence[Collection]
    nextCursor: NotRequired[str]


@final
class CollectionSize(TypedDict):
    rows: int
    bytes: int
    estimated: bool
    """Whether `rows` is an estimate."""


@final
class SizedCollection(TypedDict):
    name: str
    definition: CollectionDefinition
    shards: int
    createdAt: str
    table: NotRequired[CollectionTable]
    """The table, if the collection is an attached one."""
    size: NotRequired[CollectionSize]
    """The size of one copy. It is missing while the table is locked, and for tenants."""


@final
class SizedCollectionPage(TypedDict):
    items: Sequence[SizedCollection]
    nextCursor: NotRequired[str]


Quantization: TypeAlias = Literal["none", "halfvec", "binary"]


@final
class VectorIndexState(TypedDict):
    node: str
    quantization: Quantization | None
    """What the index holds of each vector. Null while searches compare all rows, as in a small collection."""
    rows: int
    """About how many vectors the node has."""
    buildProgress: float | None
    """From 0 to 1 while new codes are made."""
    problem: str | None
    """Why the last attempt to build or maintain the index has failed."""


@final
class EmbeddingState(TypedDict):
    node: str
    waiting: int
    """The rows that wait for their embedding. At most 100,000 are counted."""
    waitsMs: int
    """How long the oldest of them has waited."""
    failed: int
    """The rows whose text the endpoint refuses. They are tried again now and then."""
    failedKey: str | None
    """One of these rows."""
    error: str | None
    """Why that row has failed."""
    problem: str | None
    """Why the last attempt to embed rows of this node has failed."""


@final
class MeasuredCollection(TypedDict):
    name: str
    definition: CollectionDefinition
    shards: int
    createdAt: str
    table: NotRequired[CollectionTable]
    """The table, if the collection is an attached one."""
    rows: int
    """Counted on one node. A tenant gets the number of its own rows."""
    bytes: int
    """A tenant gets 0."""
    vectorIndex: NotRequired[Sequence[VectorIndexState]]
    """The index `async` on each node that answers. Absent with other indexes, and for tenants."""
    embedding: NotRequired[Sequence[EmbeddingState]]
    """The rows that wait for an embedding, by node. Absent without an embedder, and for tenants."""


@final
class CollectionRequestPartitioning(TypedDict):
    type: Literal["hash", "range"]
    splitPoints: NotRequired[Sequence[str]]


@final
class ConflictRules(TypedDict):
    strategy: NotRequired[Literal["lww", "vector-clock", "crdt", "custom"]]
    crdt: NotRequired[Mapping[str, CrdtType]]
    """CRDT fields. Concurrent writes to them are merged, instead of one write winning."""
    resolver: NotRequired[str]
    """The function of the strategy `custom`, as `sql:<schema>.<function>`."""
    cosineTolerance: NotRequired[float]
    """If the vector of a losing row is within this cosine distance of the current vector, the conflict is shown as
    noise.
    """
    clashes: NotRequired[Literal["report", "delete", "merge"]]
    """If two nodes have accepted one unique value. `report` (default): wait for a call. `delete`: keep the older
    row, and delete the other one with the rows that refer to it. `merge`: make these refer to the older row.
    """
    lostWrites: NotRequired[Literal["report", "accept"]]
    """If many writes lose a conflict. `report` (default): health reports a problem. `accept`: it only counts them."""
    counters: NotRequired[Sequence[str]]
    """Columns of an attached table whose concurrent changes add up. The list replaces the former one."""
    merge: NotRequired[Literal["rows", "columns"]]
    """For an attached table. `rows` (default): of two concurrent updates, one row wins. `columns`: updates of
    different columns both stay.
    """
    together: NotRequired[Sequence[Sequence[str]]]
    """With `merge: columns`: groups of columns that change as one, such as a text and its embedding."""


@final
class IndexRequest(TypedDict):
    type: NotRequired[Literal["async", "hnsw", "none"]]
    """`async`: codes of the vectors, which gateways compare in memory. `hnsw`: the index of pgvector on the table,
    which plain SQL uses too.
    """
    m: NotRequired[int]
    efConstruction: NotRequired[int]


@final
class TextSearchRequest(TypedDict):
    """The text that searches with `text` use: a field of the metadata, a column, or several."""

    field: NotRequired[str]
    column: NotRequired[str]
    fields: NotRequired[Sequence[str]]
    """Several fields of the metadata, such as a title and a body. `$columns.<name>` is a column."""
    language: NotRequired[str]


@final
class TenantRequest(TypedDict):
    """Each row belongs to a tenant, which this field of its metadata names. It cannot be changed later."""

    field: str


@final
class EmbedderRequest(TypedDict):
    """Makes the embeddings from a text of each row, and from the text of a search."""

    endpoint: NotRequired[str]
    """A name in PGQUORUM_EMBEDDERS. Default: the only one."""
    model: NotRequired[str]
    """Default: the model that the settings name for the endpoint."""
    field: NotRequired[str]
    """The field of the metadata that has the text."""
    column: NotRequired[str]
    """Instead of `field`: the column that has the text."""
    passagePrefix: NotRequired[str]
    """Is put before the text of a row, as some models need."""
    queryPrefix: NotRequired[str]
    """Is put before the text of a search."""
    dimensions: NotRequired[int]
    """Asks the endpoint for shortened vectors."""


@final
class CollectionRequest(TypedDict):
    dimension: NotRequired[int]
    """Required, unless there is an embedder. Its model then gives the dimension."""
    metric: NotRequired[Metric]
    vectorType: NotRequired[VectorType]
    shards: NotRequired[int]
    replicationFactor: NotRequired[int]
    """How many nodes hold each shard. Default: all."""
    partitioning: NotRequired[CollectionRequestPartitioning]
    consistency: NotRequired[Consistency]
    copies: NotRequired[int]
    """By default, a write waits for this many replicas."""
    zones: NotRequired[int]
    """By default, a write waits for this many zones."""
    coordinator: NotRequired[Literal["nearest", "primary"]]
    """Where a gateway with a zone writes and reads. `primary` has fewer conflicts. Default: `nearest`."""
    writes: NotRequired[Literal["any", "leased"]]
    """`leased`: each shard has one node that writes it."""
    conflicts: NotRequired[ConflictRules]
    index: NotRequired[IndexRequest]
    quantization: NotRequired[Quantization]
    """Makes the vector index smaller. Searches rank its candidates by the whole vectors. Default: with the index
    `async` each node measures what suffices, otherwise the most precise one that can index the dimension.
    """
    metadataIndex: NotRequired[bool]
    """An index on the metadata, for filters. Default: true with the indexes `async` and `hnsw`."""
    rangeFields: NotRequired[Sequence[str]]
    """Fields of the metadata that get an index for ranges."""
    textSearch: NotRequired[TextSearchRequest]
    tenant: NotRequired[TenantRequest]
    embedder: NotRequired[EmbedderRequest]


@final
class CollectionChange(TypedDict):
    replicationFactor: NotRequired[int]
    """A job then adds or removes replicas. A collection that was on all nodes becomes sharded for good."""
    consistency: NotRequired[Consistency]
    copies: NotRequired[int]
    """By default, a write waits for this many replicas."""
    zones: NotRequired[int]
    """By default, a write waits for this many zones."""
    conflicts: NotRequired[ConflictRules]
    index: NotRequired[IndexRequest]
    """Replaces the whole index definition. The index is then rebuilt."""
    quantization: NotRequired[Quantization]
    """The vector index is then rebuilt."""
    metadataIndex: NotRequired[bool]
    """An index on the metadata, for filters."""
    rangeFields: NotRequired[Sequence[str]]
    """Replaces the fields that have an index for ranges."""
    textSearch: NotRequired[TextSearchRequest | None]
    """Null removes the text search."""
    embedder: NotRequired[EmbedderRequest | None]
    """Rows without an embedding then get one. Null removes the embedder. Another model needs `reembed`."""
    writes: NotRequired[Literal["any", "leased"]]
    """`leased`: each shard has one node that writes it."""
    coordinator: NotRequired[Literal["nearest", "primary"]]
    """Where a gateway with a zone writes and reads. `primary` has fewer conflicts. Default: `nearest`."""
    readOnly: NotRequired[bool]
    """Refuses all writes. To turn it on needs all nodes, and waits for open writes."""


JobState: TypeAlias = Literal["waiting", "running", "done", "failed", "cancelled"]


@final
class JobProgress(TypedDict):
    done: float
    total: float | None
    unit: str
    secondsLeft: NotRequired[int]
    """Estimated from how fast it went lately, while the job runs."""
    perSecond: NotRequired[float]
    """How fast it went lately, in units per second."""


@final
class ChangedCollectionJob(TypedDict):
    id: str
    state: JobState
    progress: JobProgress


@final
class ChangedCollection(TypedDict):
    name: str
    definition: CollectionDefinition
    shards: int
    createdAt: str
    table: NotRequired[CollectionTable]
    """The table, if the collection is an attached one."""
    job: NotRequired[ChangedCollectionJob]
    """The job that builds the indexes, if the change needs any."""


@final
class Alias(TypedDict):
    name: str
    collection: str
    """The collection that the name stands for."""
    since: str
    hidesCollection: bool
    """Whether there is also a collection with the name of the alias."""


@final
class AliasPage(TypedDict):
    items: Sequence[Alias]
    nextCursor: NotRequired[str]


AliasRequest = TypedDict(
    "AliasRequest",
    {
        "collection": str,
        "from": NotRequired[str],
    },
)


AliasChange = TypedDict(
    "AliasChange",
    {
        "alias": str,
        "collection": str | None,
        "from": NotRequired[str],
    },
)


@final
class AliasChanges(TypedDict):
    changes: Sequence[AliasChange]


@final
class ChangedAliases(TypedDict):
    aliases: Sequence[Alias]


@final
class WriteQuery(TypedDict):
    consistency: NotRequired[Consistency]
    timeoutMs: NotRequired[int]
    """How long the gateway tries before it fails with timeout."""
    onTimeout: NotRequired[Literal["fail", "degrade"]]
    copies: NotRequired[int]
    """The write also waits until this many replicas have it. Default: that of the collection, or else 1."""
    zones: NotRequired[int]
    """The write also waits until it is in this many zones. Default: that of the collection, or else 1."""
    coordinator: NotRequired[Literal["primary", "nearest"]]


Metadata: TypeAlias = Mapping[str, Any]


@final
class VectorItem(TypedDict):
    id: Id
    embedding: NotRequired[EmbeddingInput | None]
    """Leave it out if the collection has an embedder, which makes it from the text in the metadata."""
    metadata: NotRequired[Metadata]


@final
class Version(TypedDict):
    text: str
    """The value for `ETag` and `If-Match`."""
    origin: str
    counter: str
    hlc: str | None
    clock: Mapping[str, str] | None


@final
class WrittenItemOperation(TypedDict):
    origin: str
    counter: str


@final
class WrittenItem(TypedDict):
    id: str
    shard: int
    version: Version
    operation: NotRequired[WrittenItemOperation]
    """The dot of the operation, if a patch changed CRDT fields."""
    coordinator: str
    acks: Sequence[str]
    reached: NotRequired[Consistency]
    """The consistency level that was reached in time. Only with `onTimeout=degrade`."""
    truncated: NotRequired[Literal[True]]
    """The text is longer than the model reads, so its end is stored, but not part of the embedding."""


@final
class ItemProblem(TypedDict):
    type: str
    title: str
    status: int
    code: (
        Literal["unsupported_media_type", "invalid_request", "unknown_field", "request_too_large",
        "answer_too_large", "route_not_found", "host_not_allowed", "unauthenticated", "permission_denied",
        "rate_limited", "identity_unavailable", "collection_not_found", "collection_exists", "collection_read_only",
        "name_taken", "alias_mismatch", "collection_has_alias", "restore_incomplete", "restore_refused",
        "collection_attached", "not_attached", "table_changed", "rows_differ", "conflicts_open", "attach_refused",
        "attach_incomplete", "detach_refused", "schema_change_refused", "pg_upgrade_refused", "uninstall_refused",
        "uninstalled", "table_busy", "resolver_missing", "embedder_misfit", "embedder_unavailable",
        "reranker_misfit", "reranker_unavailable", "text_refused", "document_busy", "change_refused",
        "not_supported", "node_not_found", "node_exists", "node_reachable", "node_answers", "node_removed",
        "discovery_failed", "last_node", "too_few_nodes", "rebalance_running", "membership_busy", "too_few_slots",
        "vector_not_found", "invalid_vector", "dimension_mismatch", "invalid_key", "invalid_metadata",
        "consistency_not_met", "invalid_token", "not_yet_visible", "constraint_violated", "version_mismatch",
        "idempotency_key_reused", "crdt_unknown_field", "crdt_wrong_operation", "crdt_bad_value", "crdt_overflow",
        "shard_elsewhere", "version_missing", "dead_letter_not_found", "replay_failed", "clash_not_found",
        "late_transaction_not_found", "conflict_not_found", "position_expired", "not_resolvable", "ddl_failed",
        "job_not_found", "backup_not_found", "pg_dump_missing", "pg_dump_failed", "job_not_cancellable",
        "job_cancelled", "job_abandoned", "lease_held", "lease_lost", "fenced", "lease_holder_unknown",
        "lease_ttl_too_short", "lease_unsupported", "writer_elsewhere", "demand_impossible", "replicas_unavailable",
        "stale_shard_map", "timeout", "transaction_aborted", "transaction_not_found", "transaction_committed",
        "patch_contested", "transaction_too_large", "too_many_transactions", "condition_failed",
        "write_not_repeatable", "write_outcome_unknown", "overloaded", "not_ready", "shutting_down",
        "settings_invalid", "program_too_old", "upgrade_unfinished", "migration_changed", "migration_failed",
        "node_cannot_serve", "node_unreachable", "node_misfit", "preflight_failed", "position_lost", "slot_in_use",
        "lock_lost", "schema_drift", "backup_target_not_allowed", "backup_target_refused",
        "backup_target_unreachable", "backup_target_full", "backup_file_missing", "backup_damaged",
        "backup_key_missing", "postgres_missing", "embedded_failed", "not_embedded", "majority_needed",
        "already_running", "invariant_broken", "internal"]
    )
    detail: str
    hint: str
    staleMs: NotRequired[int]
    """Set if the answer may lack writes that are more than ten seconds old. It has those that are older than this."""


@final
class FailedItem(TypedDict):
    id: str | None
    error: ItemProblem


@final
class WriteAnswer(TypedDict):
    results: Sequence[WrittenItem | FailedItem]
    consistency: Consistency
    token: str | None
    """A read or search with this token sees the write. Null if a node does not report its position."""


@final
class ChangedRows(TypedDict):
    count: int
    """The number of rows that were deleted or patched."""
    consistency: Consistency
    token: str | None
    """A read or search with this token sees the write. Null if a node does not report its position."""


@final
class StartedJob(TypedDict):
    job: ChangedCollectionJob


@final
class ReadQuery(TypedDict):
    consistency: NotRequired[Consistency]
    timeoutMs: NotRequired[int]
    """How long the gateway tries before it fails with timeout."""
    include: NotRequired[Literal["siblings", "columns"]]
    """Also returns the open conflicts of the keys, or all other columns of the table."""
    token: NotRequired[str]
    """The token from the answer to a write. The answer then includes that write."""


@final
class Sibling(TypedDict):
    conflictId: str
    embedding: Embedding | None
    metadata: Any
    version: Version
    deleted: NotRequired[Literal[True]]


@final
class StoredVector(TypedDict):
    id: str
    embedding: Embedding | None
    metadata: Any
    version: Version | None
    node: str
    staleMs: NotRequired[int]
    """Set if the answer may lack writes that are more than ten seconds old. It has those that are older than this."""
    crdt: NotRequired[Any]
    columns: NotRequired[Any]
    """All other columns of the table, with `include=columns`."""
    siblings: NotRequired[Sequence[Sibling]]


@final
class StoredVectors(TypedDict):
    items: Sequence[StoredVector | FailedItem]


@final
class RowReplica(TypedDict):
    node: str
    state: Literal["present", "deleted", "absent", "unknown"]
    """`absent` means that the node has neither the row nor a record of its delete."""
    version: Version | None
    problem: NotRequired[str]
    """Why the state is `unknown`."""


@final
class RowReplicaPage(TypedDict):
    items: Sequence[RowReplica]


@final
class CrdtOperation2(TypedDict):
    increment: int


@final
class CrdtOperation3(TypedDict):
    decrement: int


@final
class CrdtOperation4(TypedDict):
    add: str | float | bool


@final
class CrdtOperation5(TypedDict):
    remove: str | float | bool


@final
class CrdtOperation6(TypedDict):
    set: Any


CrdtOperation: TypeAlias = CrdtOperation2 | CrdtOperation3 | CrdtOperation4 | CrdtOperation5 | CrdtOperation6


@final
class VectorPatch(TypedDict):
    metadata: NotRequired[Metadata]
    """A JSON merge patch."""
    embedding: NotRequired[EmbeddingInput | None]
    crdt: NotRequired[Mapping[str, CrdtOperation]]


@final
class WrittenVector(TypedDict):
    id: str
    shard: int
    version: Version
    operation: NotRequired[WrittenItemOperation]
    """The dot of the operation, if a patch changed CRDT fields."""
    coordinator: str
    acks: Sequence[str]
    reached: NotRequired[Consistency]
    """The consistency level that was reached in time. Only with `onTimeout=degrade`."""
    truncated: NotRequired[Literal[True]]
    """The text is longer than the model reads, so its end is stored, but not part of the embedding."""
    consistency: Consistency
    token: str | None
    """A read or search with this token sees the write. Null if a node does not report its position."""


@final
class ListRequest(TypedDict):
    filter: NotRequired[Mapping[str, Any] | None]
    limit: NotRequired[int]
    cursor: NotRequired[str]
    """The `nextCursor` of the previous page."""
    include: NotRequired[Sequence[Literal["embedding", "metadata", "version", "crdt", "columns"]]]
    """Default: the metadata. `columns` returns all other columns of the table."""
    fields: NotRequired[Sequence[str]]
    """Returns only these fields of the metadata. `$columns.<name>` returns a column of an attached table."""
    token: NotRequired[str]
    """The token from the answer to a write. The answer then includes that write."""


@final
class ListedVector(TypedDict):
    id: str
    embedding: NotRequired[Embedding | None]
    metadata: NotRequired[Any]
    columns: NotRequired[Any]
    """The columns that the request asks for. Without `fields`, a match has the column of the embedder."""
    crdt: NotRequired[Any]
    version: NotRequired[Version | None]


@final
class VectorPage(TypedDict):
    items: Sequence[ListedVector]
    nextCursor: NotRequired[str]
    staleMs: NotRequired[int]
    """Set if the answer may lack writes that are more than ten seconds old. It has those that are older than this."""


@final
class CountRequest(TypedDict):
    filter: NotRequired[Mapping[str, Any] | None]
    token: NotRequired[str]
    """The token from the answer to a write. The answer then includes that write."""


@final
class VectorCount(TypedDict):
    count: int
    staleMs: NotRequired[int]
    """Set if the answer may lack writes that are more than ten seconds old. It has those that are older than this."""


@final
class FacetsRequest(TypedDict):
    fields: Sequence[str]
    """Named as in a filter."""
    filter: NotRequired[Mapping[str, Any] | None]
    limit: NotRequired[int]
    """The most values of each field. Default: 10."""
    token: NotRequired[str]
    """The token from the answer to a write. The answer then includes that write."""


@final
class FacetValue(TypedDict):
    value: Any
    count: int


@final
class Facet(TypedDict):
    field: str
    values: Sequence[FacetValue]
    """The most frequent value comes first."""
    hasMore: bool
    """Whether the field has further values."""
    exact: bool
    """False if the shards have so many values that counts may be too low."""


@final
class Facets(TypedDict):
    facets: Sequence[Facet]
    staleMs: NotRequired[int]
    """Set if the answer may lack writes that are more than ten seconds old. It has those that are older than this."""


@final
class PatchWhereRequest(TypedDict):
    filter: NotRequired[Mapping[str, Any] | None]
    all: NotRequired[bool]
    """Allows a filter that is missing or empty, and so means all rows."""
    metadata: Metadata
    """A JSON merge patch."""


ConflictState: TypeAlias = Literal["open", "superseded", "resolved", "restored"]


ConflictKind: TypeAlias = (
    Literal["update-update", "update-delete", "delete-update", "delete-delete", "insert-insert", "returned",
    "replaced", "clash"]
)


@final
class ConflictQuery(TypedDict):
    collection: NotRequired[str]
    key: NotRequired[str]
    state: NotRequired[ConflictState]
    kind: NotRequired[ConflictKind]
    origin: NotRequired[str]
    """The node that accepted the losing write."""
    since: NotRequired[str]
    """Selects conflicts that were found at or after this time."""
    until: NotRequired[str]
    """Selects conflicts that were found before this time."""
    noise: NotRequired[bool]
    limit: NotRequired[int]
    cursor: NotRequired[str]
    """The `nextCursor` of the previous page."""


@final
class ConflictLoser(TypedDict):
    version: Version
    deleted: bool
    row: Any


@final
class ConflictWinner(TypedDict):
    text: str
    origin: str
    counter: str
    hlc: str
    clock: Mapping[str, str] | None


@final
class ConflictCurrent(TypedDict):
    version: Version
    deleted: bool
    row: NotRequired[Any]
    """The current row, like the losing one. Only a single record has it, and only with `vectors:read`."""


@final
class ConflictAttempt(TypedDict):
    at: str
    resolver: str
    version: str | None
    error: str
    tries: int
    node: str


@final
class Conflict(TypedDict):
    id: str
    collection: str
    key: str
    shard: int
    kind: str
    state: str
    loser: ConflictLoser
    winner: ConflictWinner
    current: ConflictCurrent | None
    noise: bool | None
    """True if the losing row equals the current row, or is within the cosine tolerance. Null if there is no row."""
    decidedBy: str
    reason: str
    attempt: ConflictAttempt | None
    """The last failed attempt of the custom resolver."""
    foundAt: str
    stateAt: str
    stateHlc: str
    stateOrigin: str


@final
class ConflictPage(TypedDict):
    items: Sequence[Conflict]
    nextCursor: NotRequired[str]


@final
class ConflictCountsItemsItem(TypedDict):
    collection: str
    state: str
    kind: str
    count: int


@final
class ConflictCounts(TypedDict):
    items: Sequence[ConflictCountsItemsItem]
    total: int


@final
class ConflictSelection(TypedDict):
    """If `state` is missing, the request applies to open conflicts."""

    collection: str
    key: NotRequired[str]
    state: NotRequired[ConflictState]
    kind: NotRequired[ConflictKind]
    origin: NotRequired[str]
    """The node that accepted the losing write."""
    since: NotRequired[str]
    """Selects conflicts that were found at or after this time."""
    until: NotRequired[str]
    """Selects conflicts that were found before this time."""


@final
class RestoredConflict(TypedDict):
    id: str
    collection: str
    key: str
    deleted: bool
    version: Version
    coordinator: str
    acks: Sequence[str]
    reached: NotRequired[Consistency]
    """The consistency level that was reached in time. Only with `onTimeout=degrade`."""
    token: str
    """The token from the answer to a write. The answer then includes that write."""
    replaced: str | None
    """The id of the conflict record for the row that was replaced."""


@final
class Resolution(TypedDict):
    metadata: NotRequired[Metadata]
    embedding: NotRequired[EmbeddingInput | None]
    deleted: NotRequired[bool]
    """Deletes the key. Then the other fields must be left out."""


@final
class ResolvedConflict(TypedDict):
    id: str
    collection: str
    key: str
    deleted: bool
    version: Version
    coordinator: str
    acks: Sequence[str]
    reached: NotRequired[Consistency]
    """The consistency level that was reached in time. Only with `onTimeout=degrade`."""
    token: str
    """The token from the answer to a write. The answer then includes that write."""
    resolved: Sequence[str]
    """Ids of all conflict records that this call closed."""


@final
class ClashQuery(TypedDict):
    collection: NotRequired[str]


@final
class Clash(TypedDict):
    id: str
    collection: str
    index: str
    """The unique index or constraint."""
    keys: Sequence[str]
    """The keys of the two rows."""
    since: str
    problem: str | None
    """Why `conflicts.clashes` of the collection has not resolved it."""


@final
class ClashList(TypedDict):
    items: Sequence[Clash]
    unreachable: NotRequired[Sequence[str]]


@final
class ClashingRow(TypedDict):
    key: str
    node: str
    """A node that has the row."""
    row: Mapping[str, str | None]
    """The value of each column, as text."""


@final
class InspectedClash(TypedDict):
    id: str
    collection: str
    index: str
    """The unique index or constraint."""
    keys: Sequence[str]
    """The keys of the two rows."""
    since: str
    problem: str | None
    """Why `conflicts.clashes` of the collection has not resolved it."""
    rows: Sequence[ClashingRow]
    """The row whose last write is older comes first."""


@final
class ClashDecision(TypedDict):
    keep: str
    """The key of the row that stays."""
    merge: NotRequired[bool]
    """Rows that refer to the deleted row are not deleted with it, but refer to the one that stays."""


@final
class ResolvedClash(TypedDict):
    id: str
    collection: str
    kept: str
    deleted: str
    node: str
    """The node that has written the result."""
    conflicts: int
    """Rows that are kept as open conflicts, including the deleted one."""
    moved: int
    """Rows that now refer to the row that stays."""


@final
class DeadLetterQuery(TypedDict):
    node: NotRequired[str]
    """The node that stores the dead letter."""
    origin: NotRequired[str]
    collection: NotRequired[str]
    key: NotRequired[str]
    sqlstate: NotRequired[str]
    since: NotRequired[str]
    until: NotRequired[str]
    limit: NotRequired[int]
    cursor: NotRequired[str]
    """The `nextCursor` of the previous page."""


@final
class DeadLetter(TypedDict):
    id: str
    node: str
    origin: str
    log: str
    """wal or kafka."""
    lsn: str | None
    """WAL position of the commit on the origin."""
    collection: str
    key: str
    change: str | None
    """Id of the change, as in the header `id` of the change log."""
    code: str | None
    sqlstate: str | None
    message: str
    commitTime: str | None
    at: str
    tries: int
    """Number of failed replays."""
    triedAt: str | None
    bytes: int


@final
class DeadLetterPage(TypedDict):
    items: Sequence[DeadLetter]
    nextCursor: NotRequired[str]
    unreachable: NotRequired[Sequence[str]]


@final
class InspectedDeadLetter(TypedDict):
    id: str
    node: str
    origin: str
    log: str
    """wal or kafka."""
    lsn: str | None
    """WAL position of the commit on the origin."""
    collection: str
    key: str
    change: str | None
    """Id of the change, as in the header `id` of the change log."""
    code: str | None
    sqlstate: str | None
    message: str
    commitTime: str | None
    at: str
    tries: int
    """Number of failed replays."""
    triedAt: str | None
    bytes: int
    payload: Mapping[str, Any]
    """The message pgquorum.v1.Change."""


@final
class ReplayedDeadLetter(TypedDict):
    id: str
    node: str
    collection: str
    key: str
    outcome: Literal["written", "seen", "conflict"]


EdgeState: TypeAlias = Literal["joining", "syncing", "active", "lagging", "paused", "resync", "down"]


Edge = TypedDict(
    "Edge",
    {
        "from": str,
        "to": str,
        "ms": float | None,
        "bytes": float | None,
        "kept": float | None,
        "changes": float | None,
        "parked": float | None,
        "parkedMs": float | None,
        "applied": str | None,
        "state": EdgeState,
        "problem": str | None,
    },
)


@final
class Lag(TypedDict):
    maxMs: float | None
    """Null if no edge has been measured yet."""
    edges: Sequence[Edge]


@final
class Replica(TypedDict):
    id: str
    status: EdgeState | Literal["leaving"]
    lagMs: float | None
    lastSync: str | None


@final
class ReplicaPage(TypedDict):
    items: Sequence[Replica]
    nextCursor: NotRequired[str]


@final
class Throttle(TypedDict):
    bytesPerSecond: float | None
    """For each edge. Null if there is no limit."""
    totalBytesPerSecond: float | None
    """For all edges into one node together."""
    revision: str
    """Number of times that the limits were changed. With 0, the settings apply."""


@final
class ThrottleRequest(TypedDict):
    bytesPerSecond: NotRequired[int | None]
    totalBytesPerSecond: NotRequired[int | None]


@final
class NewReplicaAllow(TypedDict):
    sequences: NotRequired[bool]


@final
class NewReplica(TypedDict):
    name: str
    url: str
    zone: NotRequired[str]
    weight: NotRequired[float]
    allow: NotRequired[NewReplicaAllow]
    takesShards: NotRequired[bool]
    """False: the node joins no replica set, until a resize gives it shards."""


@final
class JoiningNode(TypedDict):
    name: str
    url: str
    zone: NotRequired[str]
    weight: NotRequired[float]
    allow: NotRequired[NewReplicaAllow]
    takesShards: NotRequired[bool]
    """False: the node joins no replica set, until a resize gives it shards."""


@final
class ResizeRequest(TypedDict):
    add: NotRequired[Sequence[JoiningNode]]
    """Databases that join, in this order."""
    giveShards: NotRequired[Sequence[str]]
    """Nodes that have joined without shards, and now get their share."""
    remove: NotRequired[Sequence[str]]
    """Nodes that leave. No node can join in the same call."""


@final
class RemoveQuery(TypedDict):
    lost: NotRequired[bool]
    """The node cannot be reached and will not return."""
    despite: NotRequired[str]
    """What answers at the address of the lost node, if its data is gone although something answers."""
    topics: NotRequired[Literal["keep", "delete"]]
    """With Kafka: whether the topics of the node are deleted."""


@final
class VerifyRequest(TypedDict):
    collection: NotRequired[str]
    """Default: all collections."""
    deep: NotRequired[bool]
    """Also compares the values of rows, not only versions."""
    repair: NotRequired[str]
    """`none`, `merge` or `prefer:<node>`."""


@final
class SchemaChangesNode(TypedDict):
    name: str
    migrationRole: str | None
    """Null if the node lacks the event triggers."""
    number: int
    """The last schema change that has run on the node."""
    isClosed: bool
    """Whether writers wait for a migration."""


@final
class SchemaChanges(TypedDict):
    schemas: Sequence[str]
    """Empty if schema changes are not replicated."""
    node: str | None
    """The schema node. Null if there is none."""
    nodes: Sequence[SchemaChangesNode]
    """The nodes that answer."""


@final
class SchemaChangesRequest(TypedDict):
    schemas: NotRequired[Sequence[str]]
    """The schemas to add."""
    node: NotRequired[str]
    """Default: the present schema node, or the first node."""


EventType: TypeAlias = (
    Literal["backup", "conflict", "dead-letter", "difference", "index", "lag-exceeded", "leader", "lease", "pause",
    "rebalance", "replica-status", "resync", "shard-moved", "synced", "throttled", "transaction"]
)


class EventData(TypedDict):
    """Each type of event has additional fields."""

    type: EventType
    at: str
    node: str


@final
class Leader(TypedDict):
    leader: str | None
    """Null during an election, and while no majority of the voters runs."""
    term: int
    since: str | None


@final
class TransferRequest(TypedDict):
    to: NotRequired[str]
    """Default: any other voter."""


@final
class Resumed(TypedDict):
    resumed: Sequence[str]
    """The voters that were waiting."""


@final
class TopologyQuery(TypedDict):
    since: NotRequired[int]
    """Waits for a greater index. If none comes in time, the answer is the present topology."""
    timeoutMs: NotRequired[int]
    """How long to wait. Default: 25000."""


@final
class Peer(TypedDict):
    name: str
    kind: Literal["full", "thin"]
    """A thin edge leaves out the sharded collections."""


@final
class TopologyNode(TypedDict):
    name: str
    number: int
    zone: str
    weight: float
    role: Literal["voter", "learner", "witness"]
    votes: bool
    """Follows the role after a moment. At most seven vote."""
    state: Literal["joining", "active", "leaving", "lost"]
    liveness: Literal["up", "suspect", "down", "returning"]
    """The leader decides this from the answers of the node."""
    reachable: bool
    """Whether its database answers this gateway."""
    served: bool
    """Whether a process takes part in decisions for it."""
    index: int | None
    """The index of the topology that it has."""
    lagMs: float | None
    """How far it is behind its slowest peer. Null for a witness."""
    takesShards: bool
    """False if it is a witness, has joined without shards, or gives them up."""
    peers: Sequence[Peer]
    """The nodes with which it exchanges changes."""


@final
class ReplicaSet(TypedDict):
    name: str
    replicationFactor: int
    nodes: Sequence[str]


@final
class TopologyCollectionMapItem(TypedDict):
    shard: int
    epoch: int
    replicas: Sequence[str]
    next: Sequence[str] | None


@final
class TopologyCollection(TypedDict):
    name: str
    epoch: int
    """Tells this collection from dropped ones of its name."""
    revision: int
    shards: int
    map: Sequence[TopologyCollectionMapItem]
    """Empty if every node holds every shard."""


@final
class Topology(TypedDict):
    index: int
    leader: str | None
    """Null during an election, and while no majority of the voters runs."""
    term: int
    since: str | None
    nodes: Sequence[TopologyNode]
    sets: Sequence[ReplicaSet]
    """All replicas of a shard lie in one set. Each replication factor that is in use has its own sets."""
    collections: Sequence[TopologyCollection]


@final
class DecisionRefusal(TypedDict):
    code: str
    detail: str


@final
class Decision(TypedDict):
    index: int
    at: str
    by: str
    what: str
    refusal: DecisionRefusal | None
    """Why the command changed nothing."""


@final
class DecisionPage(TypedDict):
    items: Sequence[Decision]
    nextCursor: NotRequired[str]


@final
class Stable(TypedDict):
    index: int
    leader: str | None
    """Null during an election, and while no majority of the voters runs."""
    term: int
    since: str | None


@final
class NewLearnerAllow(TypedDict):
    sequences: NotRequired[bool]


@final
class NewLearner(TypedDict):
    name: str
    url: NotRequired[str]
    zone: NotRequired[str]
    weight: NotRequired[float]
    allow: NotRequired[NewLearnerAllow]


@final
class NewWitness(TypedDict):
    name: str
    url: str
    zone: NotRequired[str]


@final
class NodeRole(TypedDict):
    name: str
    role: Literal["voter", "learner", "witness"]
    index: int
    """A topology with this index has the role."""


@final
class RunningProcess(TypedDict):
    id: str
    application: Literal["gateway", "replicator"]
    host: str
    pid: int
    release: str
    """The release of pgquorum that it runs."""
    version: int
    """The highest cluster version that it knows."""
    startedAt: str


@final
class Versions(TypedDict):
    clusterVersion: int
    """Says which commands and formats the processes may write."""
    processes: Sequence[RunningProcess]
    """A process that was killed stays for 30 s."""
    unreachable: Sequence[str]
    """Processes that report to these nodes may be missing."""


@final
class LeaseQuery(TypedDict):
    prefix: NotRequired[str]
    """The beginning of the resources. `pgquorum:` lists pgquorum's own leases."""
    limit: NotRequired[int]
    cursor: NotRequired[str]
    """The `nextCursor` of the previous page."""


@final
class LeaseInfo(TypedDict):
    resource: str
    holder: str
    epoch: str
    """Higher than that of every earlier holder. Writes name it."""
    since: str
    ttlMs: int
    waiting: Sequence[str]
    """The holders that wait in line. The first one gets the lease next."""


@final
class LeasePage(TypedDict):
    items: Sequence[LeaseInfo]
    nextCursor: NotRequired[str]


@final
class LeaseState(TypedDict):
    resource: str
    holder: str | None
    """Null while the resource is free."""
    epoch: str | None
    since: str | None
    ttlMs: int | None
    waiting: Sequence[str]
    """The holders that wait in line. The first one gets the lease next."""


@final
class AcquireRequest(TypedDict):
    holder: str
    """A name for people. Two callers with the same name do not share a lease."""
    ttlMs: NotRequired[int]
    """The lease ends if it is not renewed for this long. Default: 10000."""
    waitMs: NotRequired[int]
    """How long to wait in line while somebody else holds the lease. Default: 0."""


@final
class ClusterWriter(TypedDict):
    node: str | None
    """Null while no node holds the writer lease."""
    epoch: str | None
    since: str | None
    open: bool
    """False while the node catches up, hands over, or cannot be reached."""
    waitsFor: str | None
    """Why the node has not opened, or cannot hand over."""
    movesTo: str | None
    order: Sequence[str]
    """The nodes that are preferred after a failure, the best one first."""
    failover: Literal["move", "wait"]
    """Whether another node opens as the writer if it cannot read the log of the failed one."""


@final
class WriterMove(TypedDict):
    to: str
    timeoutMs: NotRequired[int]
    """How long to wait. Default: 25000."""


@final
class WriterOrder(TypedDict):
    order: NotRequired[Sequence[str]]
    """The other nodes follow, the oldest first."""


@final
class WriterFailover(TypedDict):
    failover: Literal["move", "wait"]
    """Whether another node opens as the writer if it cannot read the log of the failed one."""


@final
class LateTransactionQuery(TypedDict):
    limit: NotRequired[int]
    cursor: NotRequired[str]
    """The `nextCursor` of the previous page."""


@final
class LateRowCounts(TypedDict):
    """How many of its rows have each outcome."""

    stayed: int
    lost: int
    won: int
    waits: int
    refused: int
    dropped: int


@final
class LateTransaction(TypedDict):
    id: str
    node: str
    """The old writer."""
    successor: str
    """The writer that opened without the transaction."""
    committedAt: str
    """By the clock of the old writer."""
    collections: Sequence[str]
    rows: LateRowCounts
    clashes: int
    """How many of its rows have the unique value of another row."""


@final
class IncompleteFailover(TypedDict):
    node: str
    successor: str
    reason: str


@final
class LateTransactionPage(TypedDict):
    items: Sequence[LateTransaction]
    nextCursor: NotRequired[str]
    incomplete: Sequence[IncompleteFailover]
    """The failovers whose late transactions may be missing from the list."""


@final
class LateRowQuery(TypedDict):
    limit: NotRequired[int]
    cursor: NotRequired[str]
    """The `nextCursor` of the previous page."""


@final
class LateClash(TypedDict):
    id: str
    index: str
    acknowledgedKey: str
    """The row of the next writer that has the same unique value."""


@final
class LateRow(TypedDict):
    collection: str
    key: str
    deleted: bool
    values: Mapping[str, Any] | None
    """The row as it was written. A value that may have a long number is a string with its JSON. Null for a delete
    or a CRDT operation.
    """
    omitted: Sequence[str]
    """The columns that `values` lacks: those above 64 KiB, and large ones that an update has not changed."""
    outcome: Literal["stayed", "lost", "won", "waits", "refused", "dropped"]
    """`lost`: a later write has won. `won`: it has replaced a concurrent write. `waits`: it is not applied yet.
    `refused`: it is a dead letter. `dropped`: its collection was dropped.
    """
    conflict: str | None
    """The conflict that has the row which lost."""
    clash: LateClash | None


@final
class InspectedLateTransaction(TypedDict):
    id: str
    node: str
    """The old writer."""
    successor: str
    """The writer that opened without the transaction."""
    committedAt: str
    """By the clock of the old writer."""
    collections: Sequence[str]
    rows: LateRowCounts
    clashes: int
    """How many of its rows have the unique value of another row."""
    writes: Sequence[LateRow]
    nextCursor: NotRequired[str]


@final
class LateDismissal(TypedDict):
    through: NotRequired[str]
    """Only this transaction, and the earlier ones of its node. Default: all, also the unknown ones."""


@final
class ShardWriter(TypedDict):
    shard: int
    writer: str | None
    """Null while no node holds the lease of the shard."""
    epoch: str | None
    since: str | None
    open: bool
    """False while the writer catches up, hands over, or cannot be reached."""
    desired: str | None
    """The node that a transfer has named."""


@final
class WriterPage(TypedDict):
    items: Sequence[ShardWriter]


@final
class WriterTransfer(TypedDict):
    to: str | None
    """Null: the order of placement decides again."""
    shards: NotRequired[Sequence[int]]
    """Default: all shards that the node holds."""
    timeoutMs: NotRequired[int]
    """How long to wait. Default: 25000."""


@final
class Shard(TypedDict):
    id: int
    primary: str | None
    """The first available replica. Null if there is none."""
    replicas: Sequence[str]
    next: NotRequired[Sequence[str]]
    """The new replicas, while the shard is being moved."""
    status: Literal["active", "moving", "degraded", "unavailable"]
    rows: int | None
    """This field and the next two are null if they could not be measured."""
    bytes: int | None
    writesPerSecond: float | None
    """Average over the last minute."""
    readsPerSecond: float
    """Counts only reads through the gateway that answers this request."""


@final
class ShardPage(TypedDict):
    items: Sequence[Shard]
    nextCursor: NotRequired[str]


@final
class ShardOfKey(TypedDict):
    shard: int
    primary: str | None
    replicas: Sequence[str]


MoveRequest = TypedDict(
    "MoveRequest",
    {
        "from": str,
        "to": str,
    },
)


@final
class RebalanceRequest(TypedDict):
    dryRun: NotRequired[bool]
    """Answers with the plan, and changes nothing."""
    by: NotRequired[Literal["count", "bytes", "load"]]
    """The plan evens out this measure between the nodes. Default: count."""


RebalanceStep = TypedDict(
    "RebalanceStep",
    {
        "kind": Literal["move", "prefer"],
        "collection": str,
        "shard": int,
        "from": str,
        "to": str,
        "replicas": Sequence[str],
        "rows": int,
        "bytes": int,
        "cause": Literal["failure", "zones", "sets", "balance"],
        "reason": str,
    },
)


@final
class Holdings(TypedDict):
    shards: int
    primaryOf: int
    bytes: int
    load: float


@final
class RebalanceNode(TypedDict):
    name: str
    zone: str
    weight: float
    state: Literal["up", "away", "failed"]
    share: float
    """The node should hold this much, in the measure `by`."""
    before: Holdings
    after: Holdings


@final
class RebalancePlan(TypedDict):
    by: Literal["count", "bytes", "load"]
    summary: str
    needed: float
    """The least that must move until every node has its share, in the measure `by`."""
    moved: float
    """The steps move this much, in the same measure. At most 1.2 times `needed`."""
    steps: Sequence[RebalanceStep]
    nodes: Sequence[RebalanceNode]
    notes: Sequence[str]
    """Each note names something that the plan leaves as it is, and says why."""


@final
class RebalanceMode(TypedDict):
    mode: Literal["off", "suggest", "on", "load"]
    """`load` is like `on`, and also moves hot shards."""
    overridden: bool
    """False if the mode is the setting of the gateway that answers."""


@final
class RebalanceModeRequest(TypedDict):
    mode: Literal["off", "suggest", "on", "load"] | None
    """With null, PGQUORUM_REBALANCE applies again."""


@final
class HotShard(TypedDict):
    id: int
    primary: str | None
    """The first available replica. Null if there is none."""
    replicas: Sequence[str]
    next: NotRequired[Sequence[str]]
    """The new replicas, while the shard is being moved."""
    status: Literal["active", "moving", "degraded", "unavailable"]
    rows: int | None
    """This field and the next two are null if they could not be measured."""
    bytes: int | None
    writesPerSecond: float | None
    """Average over the last minute."""
    readsPerSecond: float
    """Counts only reads through the gateway that answers this request."""
    collection: str
    othersPerSecond: float
    """The average of reads and writes of the other shards of the collection."""


@final
class HotShardPage(TypedDict):
    items: Sequence[HotShard]
    nextCursor: NotRequired[str]


@final
class Node(TypedDict):
    id: str
    number: int
    zone: str
    status: Literal["alive", "degraded", "suspect", "down", "returning", "joining", "leaving"]
    lastHeartbeat: str | None
    shards: int | None
    openConflicts: int | None
    deadLetters: int | None
    clockOffsetMs: float | None
    """How far the clock of the node is ahead of the median of all nodes."""
    problem: Literal["clock_drift"] | None
    """`clock_drift`, or null."""
    breaker: Literal["closed", "stalled", "suspect", "open", "half-open"]
    """The state of the gateway's circuit breaker for this node. If it is open, the node gets no requests."""
    primaryOf: int | None


@final
class NodePage(TypedDict):
    items: Sequence[Node]
    nextCursor: NotRequired[str]


@final
class Unavailable(TypedDict):
    fails: Sequence[Literal["reads", "searches", "writes", "decisions", "schema_changes", "current_reads"]]
    """The requests that fail. `current_reads`: reads succeed, but may return old rows."""
    collections: Sequence[str]
    """Empty if it is about the whole cluster."""
    shards: NotRequired[Sequence[int]]
    """The shards of each of these collections in which requests fail."""
    consistency: NotRequired[Literal["one", "quorum", "all"]]
    """The level at which writes fail. Absent if they fail at every level."""
    what: str
    """The same, for people."""


@final
class HealthAction(TypedDict):
    label: str
    """The text for a button."""
    command: str
    """A line for a POSIX shell."""
    operation: NotRequired[str]
    """The id of the operation that does the same, if one call does."""
    input: NotRequired[Mapping[str, Any]]
    """The parameters and the fields of the body of that operation, in one object."""
    destroys: bool
    """The step can lose data or decisions. Ask before you take it."""


@final
class HealthProblem(TypedDict):
    code: (
        Literal["no_writable_node", "node_unreachable", "node_silent", "node_read_only", "node_disk_full",
        "node_commits_hang", "node_unfit", "node_cannot_join", "clock_drift", "too_few_voters", "no_leader",
        "member_waiting", "new_era", "topology_behind", "node_suspected", "node_declared_down", "node_returning",
        "kafka_unavailable", "log_moving", "edge_down", "edge_starting", "edge_lagging", "edge_resync",
        "changes_parked", "wal_over_budget", "late_schema_change", "late_transactions", "late_transactions_unknown",
        "writes_lost", "unique_clash", "rows_orphaned", "dead_letters", "nodes_differ", "collection_paused",
        "collection_behind", "demand_impossible", "no_writer", "shards_without_writer", "transaction_in_doubt",
        "sql_commits_wait", "sql_port_full", "jwks_unavailable", "login_failed", "secret_not_reloaded",
        "certificate_expires", "node_closed", "table_changed", "table_inherited", "local_rows", "views_outdated",
        "large_objects", "merge_unfit", "schemas_differ", "rows_unversioned", "index_broken", "index_failed",
        "index_invalid", "sql_needs_index", "search_memory_full", "codes_unreadable", "embedding_behind",
        "embedding_failed", "sequence_near_end", "sequence_unchecked", "backup_failed", "backup_overdue",
        "archive_behind", "archive_broken", "table_topic_behind", "table_topic_broken"]
    )
    node: NotRequired[str]
    """The node that has the problem. For an edge, the node that receives the changes."""
    origin: NotRequired[str]
    """For an edge, the node that the changes come from."""
    collection: NotRequired[str]
    what: str
    """Describes the problem for people."""
    since: str
    """If no database knows the time, when this gateway first saw the problem."""
    cause: (
        Literal["lock", "disk_full", "read_only", "commits_hang", "version", "clock", "permission", "connection",
        "no_replicator", "kafka", "other"]
    )
    """The kind of cause, for programs."""
    why: str
    """The cause, for people."""
    next: str
    """Tells the operator the next step."""
    actions: Sequence[HealthAction]
    """The steps that a command can take. The first one never destroys."""


@final
class WriterStatus(TypedDict):
    node: str | None
    open: bool


@final
class LostWrites(TypedDict):
    collection: str
    count: int
    """At least so many in the last 5 minutes."""
    perMinute: float
    tolerated: bool
    """They are few, or the collection accepts them. Otherwise they are a problem."""


@final
class ArchiveStatus(TypedDict):
    backup: str
    reachedAt: str
    """The newest moment that can be restored."""
    lagMs: float
    """The age of that moment."""
    completeAt: NotRequired[str]
    """The archive has all that any node had committed by then. Absent while that is not known."""
    completeLagMs: NotRequired[float]
    """The age of `completeAt`."""


@final
class DueComparison(TypedDict):
    cause: str
    dueForMs: float


@final
class LastComparison(TypedDict):
    cause: str
    endedAt: str
    tookMs: float
    differences: int


@final
class TableTopic(TypedDict):
    collection: str
    topic: str
    format: Literal["debezium", "debezium-schema"]
    partitions: int
    since: str
    """When it was last switched on."""
    state: Literal["starting", "comparing", "following", "waiting", "broken", "no_collection"]
    """Only `following` means that the topic has all rows, except those that wait."""
    problem: NotRequired[str]
    """Why it is `waiting` or `broken`."""
    publisher: NotRequired[str]
    """The node whose replicator publishes."""
    sources: Sequence[str]
    """The nodes from which the rows are read."""
    waitingRows: NotRequired[int]
    """The rows that are known to differ from the topic."""
    lagMs: NotRequired[float]
    """How long the oldest write has waited for the topic."""
    comparison: NotRequired[DueComparison]
    """A comparison that runs or waits. Until it ends, the topic may lack earlier writes."""
    lastComparison: NotRequired[LastComparison]


@final
class InDoubtSummary(TypedDict):
    count: int
    """At least so many."""
    oldestMs: float
    """The age of the oldest."""


@final
class LocalTable(TypedDict):
    table: str
    reason: Literal["no_key", "unlogged", "materialized", "foreign", "extension", "not_attached"]
    isDeclared: bool
    """Whether it is declared local."""
    nodes: Sequence[str]


@final
class BusyVectorIndex(TypedDict):
    collection: str
    node: str
    quantization: Quantization | None
    """What the index holds of each vector. Null while searches compare all rows, as in a small collection."""
    rows: int
    """About how many vectors the node has."""
    buildProgress: float | None
    """From 0 to 1 while new codes are made."""
    problem: str | None
    """Why the last attempt to build or maintain the index has failed."""


@final
class CodesInMemory(TypedDict):
    collection: str
    bytes: int
    codes: int
    """How many codes are in memory. Replicas share theirs."""
    cells: int
    """Into how many cells of similar codes they are grouped. A small collection has none."""
    nodes: Sequence[str]
    """The nodes whose codes are in memory."""
    fields: Sequence[str]
    """The fields of filters whose values the gateway remembers."""
    neededBytes: int | None
    """About how much the collection needs, if it does not fit."""
    problem: str | None
    """Why the attempts to read the codes from a node keep failing."""


@final
class SearchMemory(TypedDict):
    bytes: int
    bytesMax: int
    collections: Sequence[CodesInMemory]


@final
class BusyEmbedding(TypedDict):
    collection: str
    node: str
    waiting: int
    """The rows that wait for their embedding. At most 100,000 are counted."""
    waitsMs: int
    """How long the oldest of them has waited."""
    failed: int
    """The rows whose text the endpoint refuses. They are tried again now and then."""
    failedKey: str | None
    """One of these rows."""
    error: str | None
    """Why that row has failed."""
    problem: str | None
    """Why the last attempt to embed rows of this node has failed."""


@final
class Upgrade(TypedDict):
    clusterVersion: int
    newestVersion: int
    """The highest version that a running process knows."""
    olderProcesses: int
    """The number of running processes that do not know it."""


@final
class UnfinishedMoves(TypedDict):
    collection: str
    shards: int


@final
class Health(TypedDict):
    status: Literal["healthy", "degraded", "unavailable"]
    healthyNodes: int
    totalNodes: int
    unavailable: NotRequired[Sequence[Unavailable]]
    """What callers cannot do now, the worst first. Absent if they can do everything."""
    problems: Sequence[HealthProblem]
    writer: NotRequired[WriterStatus]
    """Absent until the cluster has needed a writer."""
    lostWrites: NotRequired[Sequence[LostWrites]]
    """The collections in which writes have lost a conflict lately. Absent if there is none."""
    archive: NotRequired[ArchiveStatus]
    """How far the archive of changes reaches. Absent while none is known."""
    tableTopics: NotRequired[Sequence[TableTopic]]
    """Absent if no collection has one."""
    transactionsInDoubt: NotRequired[InDoubtSummary]
    """Absent if there is none. They are a problem only after 30 seconds."""
    localTables: NotRequired[Sequence[LocalTable]]
    """The tables of attached schemas that are not replicated. Absent if there is none."""
    vectorIndexes: NotRequired[Sequence[BusyVectorIndex]]
    """The indexes `async` that lack their codes, or have a build or a problem. Absent if there is none."""
    searchMemory: NotRequired[SearchMemory]
    """The codes in the memory of the gateway that answers. Absent if it has not needed any lately."""
    embedding: NotRequired[Sequence[BusyEmbedding]]
    """The nodes with rows that wait for their embedding, or have failed. Absent if there is none."""
    upgrade: NotRequired[Upgrade]
    """Absent unless a process knows a higher version than the cluster has."""
    moves: NotRequired[Sequence[UnfinishedMoves]]
    """The shards whose move has begun, and has not ended. Absent if there is none."""


@final
class OverviewNode(TypedDict):
    name: str
    zone: str
    role: Literal["voter", "learner", "witness"]
    status: Literal["alive", "degraded", "suspect", "down", "returning", "joining", "leaving"]
    shards: int | None
    openConflicts: int | None
    deadLetters: int | None
    writesPerSecond: float | None
    """Rows written on this node in the last seconds, also by SQL."""


@final
class GatewayPorts(TypedDict):
    grpc: int
    sql: int | None
    """Null if the SQL port is closed."""


OverviewEdge = TypedDict(
    "OverviewEdge",
    {
        "from": str,
        "to": str,
        "ms": float | None,
        "bytes": float | None,
        "kept": float | None,
        "changes": float | None,
        "parked": float | None,
        "parkedMs": float | None,
        "applied": str | None,
        "state": EdgeState,
        "problem": str | None,
        "changesPerSecond": float | None,
    },
)


@final
class Overview(TypedDict):
    at: str
    health: Health
    leader: str | None
    """Null during an election, and while no majority of the voters runs."""
    term: int
    since: str | None
    collections: int | None
    """Their number. Null if no node answers."""
    nodes: Sequence[OverviewNode]
    """With the witnesses."""
    ports: GatewayPorts
    """The other ports on which this gateway listens."""
    sets: Sequence[ReplicaSet]
    """All replicas of a shard lie in one set. Each replication factor that is in use has its own sets."""
    edges: Sequence[OverviewEdge]


@final
class TrafficQuery(TypedDict):
    rangeMs: NotRequired[int]
    """How far to look back. Default: 3600000."""


@final
class NodeTraffic(TypedDict):
    name: str
    writesPerSecond: Sequence[float | None]
    """The average of each step. Null (in gRPC: NaN) if nothing was measured."""


EdgeTraffic = TypedDict(
    "EdgeTraffic",
    {
        "from": str,
        "to": str,
        "lagMs": Sequence[float | None],
    },
)


Traffic = TypedDict(
    "Traffic",
    {
        "from": str,
        "stepMs": int,
        "steps": int,
        "nodes": Sequence[NodeTraffic],
        "edges": Sequence[EdgeTraffic],
        "unreachable": Sequence[str],
    },
)


@final
class JobQuery(TypedDict):
    state: NotRequired[JobState]
    kind: NotRequired[str]
    limit: NotRequired[int]
    cursor: NotRequired[str]
    """The `nextCursor` of the previous page."""


@final
class Job(TypedDict):
    id: str
    kind: str
    state: JobState
    progress: JobProgress
    home: str
    """The node that stores the job."""
    arguments: Any
    cancelRequested: NotRequired[Literal[True]]
    result: NotRequired[Any]
    """Only if the state is done."""
    error: NotRequired[DecisionRefusal]
    """The error that ended the job, or the temporary problem that it waits for."""
    createdAt: str
    updatedAt: str


@final
class JobPage(TypedDict):
    items: Sequence[Job]
    nextCursor: NotRequired[str]
    unreachable: NotRequired[Sequence[str]]
    """Nodes that could not be reached. The list does not contain their jobs."""


@final
class EmbeddedNode(TypedDict):
    name: str
    state: Literal["running", "starting", "stopped"]
    """A node is `stopped` only on request. After a crash it is `starting`."""


@final
class EmbeddedNodePage(TypedDict):
    items: Sequence[EmbeddedNode]


@final
class EmbeddedLink(TypedDict):
    zones: Sequence[str]
    """The two zones that it connects."""
    roundTripMs: int
    cut: bool


@final
class EmbeddedLinkPage(TypedDict):
    items: Sequence[EmbeddedLink]


@final
class EmbeddedLinkChange(TypedDict):
    zones: NotRequired[Sequence[str]]
    """Two zones mean the link between them, and one zone means its links. Default: all links."""
    cut: NotRequired[bool]
    """A link that is cut drops all data, and reports no error."""
    roundTripMs: NotRequired[int]


@final
class EmbeddedCatchUp(TypedDict):
    behind: Sequence[str]
    """What each node that has not caught up waits for."""


@final
class ConflictingWrites(TypedDict):
    collection: str
    id: str
    first: Metadata
    """The fields that the first node sets. This write usually loses."""
    second: Metadata
    """The fields that the second node sets."""


@final
class ConflictingNodes(TypedDict):
    first: str
    second: str


@final
class Ready(TypedDict):
    status: Literal["ready"]
    warnings: NotRequired[Sequence[str]]


@final
class AccessCollectionsItem(TypedDict):
    pattern: str
    """The name of a collection, or the beginning of names followed by `*`."""
    operations: Sequence[str]
    """The operations that the caller may call on these collections."""


@final
class Access(TypedDict):
    needsKey: bool
    """Whether this gateway asks for API keys or JWTs."""
    principal: str | None
    """The name of the caller in the audit log. Null if the request has no valid key or JWT."""
    tenant: NotRequired[str]
    """The tenant as which the caller acts."""
    operations: Sequence[str]
    """The operations that the caller may call without naming a collection."""
    collections: Sequence[AccessCollectionsItem]


@final
class TenantColumn(TypedDict):
    """Each row belongs to the tenant in this column. It must be the first column of the primary key."""

    column: str


@final
class AttachRequestAllow(TypedDict):
    uniqueConstraints: NotRequired[bool]
    sequences: NotRequired[bool]
    triggers: NotRequired[Sequence[str]]


@final
class AttachRequest(TypedDict):
    table: str
    updatedAtColumn: NotRequired[str]
    embedding: NotRequired[str]
    metadata: NotRequired[str]
    metric: NotRequired[Metric]
    tenant: NotRequired[TenantColumn]
    shards: NotRequired[int]
    conflicts: NotRequired[ConflictRules]
    merge: NotRequired[str]
    """What to do with rows that several nodes have. `all` merges them. `only:<node>` deletes the rows of all other
    nodes.
    """
    dryRun: NotRequired[bool]
    """Reports what the request would do, and changes nothing."""
    allow: NotRequired[AttachRequestAllow]


@final
class AttachPreviewRowsNodesItem(TypedDict):
    node: str
    rows: int
    onlyHere: int
    """Number of rows that only this node has."""
    wins: int
    """Number of different rows for which the row of this node would win."""


@final
class AttachPreviewRowsSamplesItem(TypedDict):
    key: str
    nodes: Sequence[str]
    winner: str


@final
class AttachPreviewRows(TypedDict):
    nodes: Sequence[AttachPreviewRowsNodesItem]
    shared: int
    """Number of keys that several nodes have."""
    differing: int
    """How many of these have different rows."""
    samples: Sequence[AttachPreviewRowsSamplesItem]


@final
class AttachPreview(TypedDict):
    created: Sequence[str]
    warnings: Sequence[str]
    rows: AttachPreviewRows | None


@final
class AttachedTable(TypedDict):
    job: ChangedCollectionJob
    created: Sequence[str]
    """Nodes on which the table was created."""
    warnings: Sequence[str]


@final
class DetachRequest(TypedDict):
    losers: NotRequired[str]
    """schema.table: a table that each node creates for the losing rows of open conflicts."""
    waitMs: NotRequired[int]
    """How long to wait for changes that are on their way. Default: 20000."""
    force: NotRequired[bool]
    """Detaches after that wait even if the nodes differ. Each node keeps the rows that it has."""


SchemaRequest = TypedDict(
    "SchemaRequest",
    {
        "schemas": Sequence[str],
        "tables": NotRequired[Sequence[str]],
        "exclude": NotRequired[Sequence[str]],
        "from": NotRequired[str],
        "merge": NotRequired[str],
        "fix": NotRequired[bool],
        "allowTriggers": NotRequired[Sequence[str]],
    },
)


@final
class PlannedTable(TypedDict):
    table: str
    action: Literal["attach", "attached", "local", "refused"]
    collection: str | None
    rows: int | None
    """The estimate of Postgres, if it has one."""
    created: Sequence[str]
    """The nodes on which the table is created."""
    notes: Sequence[str]
    """Why the table stays local, or what it has beside its key."""
    fixes: Sequence[str]
    """The statements that `fix` runs."""


@final
class PlannedObjects(TypedDict):
    kind: str
    count: int


@final
class PlannedNode(TypedDict):
    node: str
    creates: Sequence[PlannedObjects]
    script: str | None
    """For psql. A superuser must run it before the job can start."""


@final
class PlanRefusal(TypedDict):
    node: str | None
    """Null if the reason concerns all nodes."""
    reason: str
    wayOut: str


SchemaPlan = TypedDict(
    "SchemaPlan",
    {
        "from": str,
        "tables": Sequence[PlannedTable],
        "nodes": Sequence[PlannedNode],
        "refusals": Sequence[PlanRefusal],
        "notes": Sequence[str],
    },
)


@final
class LocalTablesRequest(TypedDict):
    tables: Sequence[str]
    """schema.table: tables or materialized views."""
    undo: NotRequired[bool]
    """Takes the declaration back."""


@final
class BackupRequest(TypedDict):
    collections: NotRequired[Sequence[str]]
    """Default: all collections."""
    target: NotRequired[str]
    """A folder of the servers, or `s3://bucket/prefix`. Default: PGQUORUM_BACKUP_TARGET."""


@final
class BackupQuery(TypedDict):
    limit: NotRequired[int]
    cursor: NotRequired[str]
    """The `nextCursor` of the previous page."""
    target: NotRequired[str]
    """A folder of the servers, or `s3://bucket/prefix`. Default: PGQUORUM_BACKUP_TARGET."""


@final
class BackupCollection(TypedDict):
    name: str
    rows: float
    table: NotRequired[CollectionTable]
    """The table, if the collection is an attached one."""


@final
class Backup(TypedDict):
    id: str
    cluster: str
    at: str
    """The time of the snapshot."""
    finishedAt: str
    bytes: float
    """The size of its own files, without the archive."""
    collections: Sequence[BackupCollection]
    nodes: Sequence[str]
    """The nodes that were dumped."""
    scheduled: bool
    archive: bool
    """Whether the changes after the snapshot are archived."""
    warnings: Sequence[str]
    """Reasons why the backup may lack writes that were made before it."""
    base: NotRequired[str]
    """Only for an incremental backup: the backup that it builds on."""


@final
class BackupPage(TypedDict):
    items: Sequence[Backup]
    nextCursor: NotRequired[str]
    target: str
    damaged: Sequence[str]
    """The ids of backups whose manifest cannot be read."""


@final
class BackupVerifyRequest(TypedDict):
    target: NotRequired[str]
    """A folder of the servers, or `s3://bucket/prefix`. Default: PGQUORUM_BACKUP_TARGET."""
    restore: NotRequired[bool]
    """Also restores into throw-away nodes, and compares."""


@final
class RestoreMoment(TypedDict):
    time: NotRequired[str]
    """A time with its zone, such as `2026-12-20 14:05 UTC`, or one like `10 minutes ago`."""
    snapshot: NotRequired[bool]
    """The snapshot of the backup, without its archive."""


RestoreRequest = TypedDict(
    "RestoreRequest",
    {
        "backup": NotRequired[str],
        "target": NotRequired[str],
        "to": NotRequired[RestoreMoment],
        "collections": NotRequired[Sequence[str]],
        "as": NotRequired[str],
        "dryRun": NotRequired[bool],
        "allowIncomplete": NotRequired[bool],
    },
)


@final
class BackupRetention(TypedDict):
    """A backup is kept if either limit keeps it."""

    count: NotRequired[int]
    """Keeps so many backups."""
    ageMs: NotRequired[int]
    """Keeps all that is needed to restore to any moment that is at most so old."""


@final
class BackupSchedule(TypedDict):
    everyMs: int
    """The time from the start of one backup to the start of the next."""
    keep: BackupRetention
    target: str
    verify: Literal["off", "files", "restore"]
    since: str
    """When it was set."""


@final
class RunningBackup(TypedDict):
    step: Literal["backup", "verify"]
    jobId: str
    startedAt: str


@final
class LastBackup(TypedDict):
    backup: str
    target: str
    startedAt: str
    finishedAt: str


@final
class BackupFailure(TypedDict):
    step: Literal["backup", "verify"]
    code: str
    detail: str
    since: str


@final
class BackupScheduleStatus(TypedDict):
    schedule: NotRequired[BackupSchedule]
    """Left out if no schedule is set."""
    nextAt: NotRequired[str]
    """When the next backup begins. Left out while one runs."""
    running: NotRequired[RunningBackup]
    last: NotRequired[LastBackup]
    """The last regular backup that has succeeded."""
    failure: NotRequired[BackupFailure]
    """The last failure, until a backup succeeds."""


@final
class BackupScheduleRequest(TypedDict):
    everyMs: int
    """The time from the start of one backup to the start of the next."""
    keep: BackupRetention
    target: NotRequired[str]
    """A folder of the servers, or `s3://bucket/prefix`. Default: PGQUORUM_BACKUP_TARGET."""
    verify: NotRequired[Literal["off", "files", "restore"]]
    """Checks the `files` of each backup, or also tries a `restore`. Default: `off`."""


@final
class TransactionPlace(TypedDict):
    """The place of a change in its transaction."""

    index: int
    """Counts the changes of the transaction in this stream, from 0."""
    last: bool
    rowByRow: NotRequired[Literal["size", "fetched", "incomplete"]]
    """Why the transaction does not come exactly as it was committed."""


class ChangeData(TypedDict):
    """docs/guides/changes.md#the-stream-of-changes describes the other fields."""

    id: str
    op: Literal["upsert", "delete", "conflict"]
    collection: str
    key: str
    shard: int
    origin: str
    committedAt: str
    lsn: str
    transaction: TransactionPlace
    order: NotRequired[str]
    """The version as text. Of two writes of a row, the one with the greater text is newer."""
    row: NotRequired[Mapping[str, Any] | None]
    laterColumns: NotRequired[Sequence[str]]
    """Columns that this change did not write, and that have the values of a later change."""


@final
class TableTopicPage(TypedDict):
    items: Sequence[TableTopic]
    nextCursor: NotRequired[str]


@final
class TableTopicRequest(TypedDict):
    format: NotRequired[Literal["debezium", "debezium-schema"]]
    """Kafka Connect needs the schema in each message. Default: `debezium-schema`."""
    partitions: NotRequired[int]
    """Fixed when the topic is made. Default: 1."""


@final
class ReembedRequest(TypedDict):
    endpoint: NotRequired[str]
    """A name in PGQUORUM_EMBEDDERS. Default: the only one."""
    model: NotRequired[str]
    """Default: the model that the settings name for the endpoint."""
    field: NotRequired[str]
    """The field of the metadata that has the text."""
    column: NotRequired[str]
    """Instead of `field`: the column that has the text."""
    passagePrefix: NotRequired[str]
    """Is put before the text of a row, as some models need."""
    queryPrefix: NotRequired[str]
    """Is put before the text of a search."""
    dimensions: NotRequired[int]
    """Asks the endpoint for shortened vectors."""
    into: NotRequired[str]
    """For an attached table: the new column. Default: the present name with the next number."""
    allowMissing: NotRequired[bool]
    """Switches even if rows lose their embedding by that."""


@final
class EmbedderEndpoint(TypedDict):
    name: str
    model: NotRequired[str]
    """Its default model."""


@final
class EmbedderEndpointPage(TypedDict):
    items: Sequence[EmbedderEndpoint]
    nextCursor: NotRequired[str]


@final
class DocumentRequest(TypedDict):
    source: str
    """The name of the document, such as its path or its URL."""
    text: str
    """An empty text removes the passages."""
    format: NotRequired[Literal["markdown", "text"]]
    """Default: `markdown`. In both formats, a form feed begins a new page."""
    title: NotRequired[str]
    """Default: from the front matter, or the main heading."""
    metadata: NotRequired[Metadata]
    """Each passage gets these fields."""
    passageTokens: NotRequired[int]
    """The most model tokens of a passage, if the model reads them. Default: 256."""


@final
class WrittenDocument(TypedDict):
    source: str
    passages: int
    """The number of passages that the text has."""
    written: int
    """The passages that were new, or had another place or other metadata."""
    embedded: int
    """Those of them that the model had to embed."""
    removed: int
    done: bool
    """False if the time did not suffice. The same request then continues. The clients send it."""
    consistency: Consistency
    token: str | None
    """A read or search with this token sees the write. Null if a node does not report its position."""


@final
class DocumentQuery(TypedDict):
    prefix: NotRequired[str]
    """Only sources that begin with this text."""
    limit: NotRequired[int]
    cursor: NotRequired[str]
    """The `nextCursor` of the previous page."""
    token: NotRequired[str]
    """The token from the answer to a write. The answer then includes that write."""
    timeoutMs: NotRequired[int]
    """How long the gateway tries before it fails with timeout."""


@final
class ListedDocument(TypedDict):
    source: str
    passages: int


@final
class DocumentPage(TypedDict):
    items: Sequence[ListedDocument]
    nextCursor: NotRequired[str]


@final
class ImportItem(TypedDict):
    """The rows of an export can be imported unchanged."""

    id: Id
    embedding: NotRequired[EmbeddingInput | None]
    """Leave it out if the collection has an embedder, which makes it from the text in the metadata."""
    metadata: NotRequired[Metadata]
    crdt: NotRequired[Mapping[str, Any]]
    """New values for CRDT fields. Other fields do not change."""
    version: NotRequired[Any]
    """Ignored, because an import creates new versions."""


@final
class ImportReportErrorsItem(TypedDict):
    line: int
    id: str | None
    error: ItemProblem


@final
class ImportReport(TypedDict):
    line: int
    """Number of finished lines. To continue an interrupted import after them, pass this number as `from`."""
    written: int
    failed: int
    embedded: NotRequired[int]
    """The texts that were embedded, also for lines that are not finished."""
    truncated: NotRequired[int]
    """The written rows whose text is longer than the model reads. Absent while there is none."""
    rate: float
    """Rows per second."""
    done: bool
    """Only in the last line, and only if the import has read the whole body."""
    errors: NotRequired[Sequence[ImportReportErrorsItem]]
    """Lines that failed, counted from 1. At most the first hundred."""
    token: NotRequired[str | None]
    """Only in the last line. A read with this token sees the whole import. Null if a node does not report its
    position.
    """
    secondsLeft: NotRequired[int]
    """Estimated, if the request has a `content-length`."""
    error: NotRequired[ItemProblem]
    """Why the import ended before the end of its body."""


@final
class ExportedVector(TypedDict):
    id: str
    embedding: Embedding | None
    metadata: NotRequired[Metadata]
    columns: NotRequired[Mapping[str, Any]]
    """All other columns of the table. An import does not accept them."""
    crdt: NotRequired[Mapping[str, Any]]
    version: NotRequired[Version]


@final
class ExportEndExport(TypedDict):
    complete: bool
    rows: int
    """Number of lines before this one."""
    error: NotRequired[ItemProblem]


@final
class ExportEnd(TypedDict):
    """The last line. If it is missing, the export is incomplete."""

    export: ExportEndExport


@final
class GroupBy(TypedDict):
    field: str
    """Named as in a filter."""
    size: NotRequired[int]
    """The most matches of one group. Default: 1."""


@final
class Rerank(TypedDict):
    endpoint: NotRequired[str]
    """A name in PGQUORUM_RERANKERS. Default: the only one."""
    model: NotRequired[str]
    """Default: the model that the settings name for the endpoint."""
    candidates: NotRequired[int]
    """How many of the best matches the reranker gets. Default: 30, or as many as the page needs."""
    field: NotRequired[str]
    """The text of a row, named as in a filter. Default: that of the embedder, or of `textSearch`."""
    text: NotRequired[str]
    """The question. Default: the `text` of the search."""


@final
class SearchRequest(TypedDict):
    """Searches near an embedding, or near the vector with this id. Send one of them, or only a text."""

    embedding: NotRequired[EmbeddingInput]
    id: NotRequired[Id]
    k: NotRequired[int]
    offset: NotRequired[int]
    """Leaves out this many of the best matches."""
    groupBy: NotRequired[GroupBy]
    """Returns the best matches of the best groups. `k` and `offset` then count groups."""
    filter: NotRequired[Mapping[str, Any] | None]
    exact: NotRequired[bool]
    recall: NotRequired[float]
    """The share of the nearest rows to find, on average. Default: 0.99. Less is faster, and 1 is exact."""
    efSearch: NotRequired[int]
    """How many candidates `hnsw` keeps. The index `async` ignores it."""
    probes: NotRequired[int]
    candidates: NotRequired[int]
    """How many rows a quantized `hnsw` finds, to be ranked by their whole vectors. At least `k`."""
    include: NotRequired[Sequence[Literal["embedding", "metadata", "version", "crdt"]]]
    fields: NotRequired[Sequence[str]]
    """Returns only these fields of the metadata. `$columns.<name>` returns a column of an attached table."""
    maxDistance: NotRequired[float]
    text: NotRequired[str]
    """With an embedder, searches by the meaning of this text. With `textSearch`, searches for its words. With both,
    or with a vector, the ranks of both searches are combined.
    """
    textMatch: NotRequired[Literal["any", "all"]]
    """Default: a row needs any word of the text. With `all`, the text may also have quotes, `or` and `-`."""
    textWeight: NotRequired[float]
    """How much the text counts beside the vector. Default: 0.5."""
    rerank: NotRequired[Rerank]
    """Lets a model sort the best matches again, by how well their texts answer the question."""
    explain: NotRequired[bool]
    """The answer then says how each node found its matches."""
    consistency: NotRequired[Literal["one", "all-shards"]]
    """With `all-shards`, the search fails if a shard is missing, even with `allowPartial`."""
    allowPartial: NotRequired[bool]
    """Searches only the shards with an available replica, instead of failing."""
    token: NotRequired[str]
    """The token from the answer to a write. The answer then includes that write."""


@final
class Match(TypedDict):
    id: str
    distance: float | None
    """Null if the row was found by its text, and the search or the row has no vector."""
    score: float
    """The score of a better match is greater. With `text`, it only compares the matches of one search."""
    vectorScore: NotRequired[float]
    """With `text` or `rerank`: the score that the vector alone would have. Use it for thresholds."""
    group: NotRequired[Any]
    """The value of the field of `groupBy`."""
    embedding: NotRequired[Embedding]
    metadata: NotRequired[Any]
    columns: NotRequired[Any]
    """The columns that the request asks for. Without `fields`, a match has the column of the embedder."""
    crdt: NotRequired[Any]
    version: NotRequired[Version | None]


@final
class SearchAnswerExplainItem(TypedDict):
    node: str
    way: Literal["nearest", "index", "all", "text"]
    """`nearest`: by a vector index. `index`: the same, until enough rows have passed the filter. `all`: all rows
    that pass were compared. `text`: by words.
    """
    rowsMatching: int | None
    """Estimated number of rows that match the filter. Null if no estimate was needed."""
    quantization: NotRequired[Literal["halfvec", "binary"]]
    """Set if a quantized index has found the candidates."""
    codes: NotRequired[Literal["gateway", "node"]]
    """With the index `async`: who has compared the codes. The node does while the gateway lacks them."""
    compared: NotRequired[int]
    """How many codes the gateway has compared, in all its scans. Cells and narrow filters make it less."""
    fields: NotRequired[Sequence[str]]
    """The fields of the filter that the gateway has tested in its own memory."""
    candidates: NotRequired[int]
    """With the index `async`: how many keys the node was sent to rank."""
    ms: float


@final
class SearchAnswer(TypedDict):
    matches: Sequence[Match]
    shardsSearched: int
    shardsTotal: int
    partial: bool
    nodes: Sequence[str]
    staleMs: NotRequired[int]
    """Set if the answer may lack writes that are more than ten seconds old. It has those that are older than this."""
    explain: NotRequired[Sequence[SearchAnswerExplainItem]]


@final
class FailedSearch(TypedDict):
    error: ItemProblem


@final
class SearchBatchAnswer(TypedDict):
    results: Sequence[SearchAnswer | FailedSearch]


@final
class BeginQuery(TypedDict):
    consistency: NotRequired[Consistency]
    timeoutMs: NotRequired[int]
    """The transaction is rolled back if it is still open after this time."""


@final
class BegunTransaction(TypedDict):
    id: str
    expiresAt: str


@final
class OperationFields(TypedDict):
    """One operation of a transaction. `op` decides which fields it has."""

    op: Literal["upsert", "patch", "delete", "get", "check"]
    collection: str
    vectors: NotRequired[Sequence[VectorItem]]
    """For upsert."""
    id: NotRequired[Id]
    """For patch and check."""
    ids: NotRequired[Sequence[Id]]
    """For delete and get."""
    metadata: NotRequired[Metadata]
    """A JSON merge patch."""
    embedding: NotRequired[EmbeddingInput | None]
    crdt: NotRequired[Mapping[str, CrdtOperation]]
    ifMatch: NotRequired[str]
    """For patch and check: the version that the row must have."""
    filter: NotRequired[Mapping[str, Any] | None]
    all: NotRequired[bool]
    """Allows a filter that is missing or empty, and so means all rows."""
    forUpdate: NotRequired[bool]
    """For get: locks the ids, also those without a row."""
    exists: NotRequired[bool]
    """For check: whether the id must have a row, or must have none."""


@final
class OperationResultWrittenItem(TypedDict):
    id: str
    version: Version


@final
class TransactionVector(TypedDict):
    id: str
    embedding: Embedding | None
    metadata: Any
    version: Version | None
    node: str
    crdt: NotRequired[Any]


@final
class OperationResult(TypedDict):
    count: int
    """The number of rows that were written, deleted or found."""
    written: NotRequired[Sequence[OperationResultWrittenItem]]
    """For upsert, patch and delete. For a delete by filter, only if the caller may read the collection."""
    vectors: NotRequired[Sequence[TransactionVector]]
    """For get. Ids without a row are left out."""


@final
class CommittedTransaction(TypedDict):
    id: str
    consistency: Consistency
    nodes: Sequence[str]
    """The nodes that have written. With several, the commit had two phases."""
    tokens: Mapping[str, str]
    """By collection. A read or search with the token sees the rows of the transaction."""


@final
class TransactionResults(TypedDict):
    id: str
    consistency: Consistency
    nodes: Sequence[str]
    """The nodes that have written. With several, the commit had two phases."""
    tokens: Mapping[str, str]
    """By collection. A read or search with the token sees the rows of the transaction."""
    results: Sequence[OperationResult]
    """One for each operation. Empty in a repeat if the first answer was lost with its node."""


@final
class TransactionInDoubt(TypedDict):
    id: str
    """The id of the transaction, up to its dot."""
    state: Literal["undecided", "aborting", "committing", "redoing"]
    since: str
    ageMs: float
    nodes: Sequence[str]
    """The nodes whose parts are not finished."""
    collections: Sequence[str]
    waitsFor: str
    """Why it is not finished, for people."""
    next: str
    """Tells the operator the next step."""


@final
class OpenTransaction(TypedDict):
    id: str
    """The id of the transaction, up to its dot."""
    caller: str
    since: str
    ageMs: float
    expiresAt: str
    nodes: Sequence[str]
    """The nodes on which it has a connection."""


@final
class TransactionList(TypedDict):
    inDoubt: Sequence[TransactionInDoubt]
    """For more than a second. At most the oldest 200 of each node."""
    open: Sequence[OpenTransaction]
    unreachable: Sequence[str]
    """Nodes that could not be asked."""


@final
class ResolvedTransaction(TypedDict):
    id: str
    """The id of the transaction, up to its dot."""
    outcome: Literal["committed", "aborted"]
    unreachable: Sequence[str]
    """If they have a part, they finish it when they are back."""


@final
class PatchVectorsAnswer(TypedDict):
    job: ChangedCollectionJob
