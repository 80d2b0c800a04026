# `npm run generate` makes this file from the registry of error codes.
"""A class for each error code. All are subclasses of `PgquorumError`."""

from ._error import ConnectionFailed as ConnectionFailed
from ._error import DeadlineExceeded as DeadlineExceeded
from ._error import ItemsFailed as ItemsFailed
from ._error import PgquorumError as PgquorumError
from ._error import UnexpectedAnswer as UnexpectedAnswer


class UnsupportedMediaType(PgquorumError):
    """The content type is not supported. Send application/json."""

    code = "unsupported_media_type"


class InvalidRequest(PgquorumError):
    """The request is not valid. Correct the field that the detail names. docs/reference/operations.md describes all
    fields.
    """

    code = "invalid_request"


class UnknownField(PgquorumError):
    """The request has an unknown field. Remove the field that the detail names, or correct its spelling."""

    code = "unknown_field"


class RequestTooLarge(PgquorumError):
    """The request is too large. Send smaller batches. PGQUORUM_BODY_BYTES_MAX limits the bytes, and
    PGQUORUM_BATCH_ITEMS_MAX the items and values.
    """

    code = "request_too_large"


class AnswerTooLarge(PgquorumError):
    """The answer would be too large. Ask for fewer vectors at a time, or leave out embeddings and metadata. An
    export has no size limit.
    """

    code = "answer_too_large"


class RouteNotFound(PgquorumError):
    """There is no such route. Check the method and the path. GET /openapi.json and docs/reference/operations.md
    list all routes.
    """

    code = "route_not_found"


class HostNotAllowed(PgquorumError):
    """The host name or the origin of the request is not allowed. Without API keys, a gateway answers only requests
    that are sent to the loopback host and that come from its own pages. Use the address 127.0.0.1, or set
    PGQUORUM_API_KEYS and send a key.
    """

    code = "host_not_allowed"


class Unauthenticated(PgquorumError):
    """The request has no valid API key or JWT. Send an API key or a JWT as "authorization: Bearer …". An API key
    may also be sent as "x-api-key".
    """

    code = "unauthenticated"


class PermissionDenied(PgquorumError):
    """The caller lacks a capability. Ask an administrator for a key with the capability that the detail names. See
    docs/operating/security.md.
    """

    code = "permission_denied"


class RateLimited(PgquorumError):
    """The caller sends too many requests. Wait for the time in Retry-After (RetryInfo with gRPC), or ask the
    administrator to raise PGQUORUM_RATE_LIMIT_PER_S.
    """

    code = "rate_limited"


class IdentityUnavailable(PgquorumError):
    """The gateway cannot read the public keys that verify JWTs. Check that the address in PGQUORUM_JWT_JWKS_URL is
    correct and that its server answers. API keys still work.
    """

    code = "identity_unavailable"


class CollectionNotFound(PgquorumError):
    """There is no such collection. Create it with `pgquorum collections create <name>`, or with PUT
    /v1/collections/{name}.
    """

    code = "collection_not_found"


class CollectionExists(PgquorumError):
    """The collection exists with a different definition. Read its definition with `pgquorum collections show
    <name>`, or choose another name.
    """

    code = "collection_exists"


class CollectionReadOnly(PgquorumError):
    """The collection is read-only. Repeat the write: an alias may be about to switch. To allow writes again, run
    `pgquorum collections change <name> --read-only off`.
    """

    code = "collection_read_only"


class NameTaken(PgquorumError):
    """The name belongs to an alias, a collection or another table. Choose another name, or do what the detail
    advises.
    """

    code = "name_taken"


class AliasMismatch(PgquorumError):
    """The name does not stand for the collection that the request expects. No alias was changed. Read them with
    `pgquorum aliases`, and decide again.
    """

    code = "alias_mismatch"


class CollectionHasAlias(PgquorumError):
    """An alias points to the collection. Point the alias to another collection, or remove it with `pgquorum aliases
    remove <alias>`.
    """

    code = "collection_has_alias"


class RestoreIncomplete(PgquorumError):
    """The restore would overwrite rows, and may lack writes that were committed before its moment. Nothing was
    changed. Choose another moment, or restore under another name with `as`. To accept the loss, set
    `allowIncomplete` (`--allow-incomplete`).
    """

    code = "restore_incomplete"


class RestoreRefused(PgquorumError):
    """The backup cannot be restored into this cluster as it was asked. Restore under another name, with `as`: that
    changes no existing row. Or remove the cause and repeat the restore. See docs/operating/backups.md#restoring.
    """

    code = "restore_refused"


class CollectionAttached(PgquorumError):
    """The table existed before it was attached, so DELETE does not remove it. Detach it first with `pgquorum detach
    <name>`. Then drop the table yourself.
    """

    code = "collection_attached"


class NotAttached(PgquorumError):
    """The collection is not an attached table. To remove the collection together with its table, use DELETE."""

    code = "not_attached"


class TableChanged(PgquorumError):
    """The table of the collection, or a column of it, was dropped, renamed, replaced or retyped on a node. Nothing
    was written. Undo that change on the node, or detach the collection. `pgquorum status` shows the steps.
    """

    code = "table_changed"


class RowsDiffer(PgquorumError):
    """Several nodes have rows of the table, and they differ. Nothing was changed. "rows" shows the differences.
    Repeat the request with "merge" to say which rows to keep.
    """

    code = "rows_differ"


class ConflictsOpen(PgquorumError):
    """The collection has open conflicts. The losing rows exist only in the conflict records. Resolve or restore
    them, or name a table for them in "losers".
    """

    code = "conflicts_open"


class AttachRefused(PgquorumError):
    """The table cannot be attached as it is. Nothing was changed. Change the table as each entry of "refusals"
    advises, then repeat the request.
    """

    code = "attach_refused"


class AttachIncomplete(PgquorumError):
    """Not all rows of the attached table have reached all nodes. Look for dead letters, paused collections and
    stopped replicators. Then repeat the attach request to continue.
    """

    code = "attach_incomplete"


class DetachRefused(PgquorumError):
    """The table cannot be detached, because some nodes may lack rows of it. Nothing was changed. Wait until
    `pgquorum status` shows that all nodes are up and have caught up, then repeat the request. With "force" the
    table is detached anyway, and each node keeps the rows that it has.
    """

    code = "detach_refused"


class SchemaChangeRefused(PgquorumError):
    """The nodes are not ready for replicated schema changes, or for this migration. Check the schema node with
    `pgquorum schema-changes`, and that all nodes are up with `pgquorum nodes`. Then repeat the command. See
    docs/guides/schema-changes.md#replicating-schema-changes.
    """

    code = "schema_change_refused"


class PgUpgradeRefused(PgquorumError):
    """The node cannot be prepared for pg_upgrade now. Upgrade one node at a time, while the replicators run and
    have caught up: `pgquorum status` shows that. Then repeat the command. See
    docs/operating/upgrades.md#upgrades-and-failovers-of-postgres.
    """

    code = "pg_upgrade_refused"


class UninstallRefused(PgquorumError):
    """Uninstalling is not possible now. Stop the applications that write, and wait until all nodes are up and all
    jobs have ended. Then repeat the command. See docs/operating/nodes.md#going-on-without-pgquorum.
    """

    code = "uninstall_refused"


class Uninstalled(PgquorumError):
    """The database no longer has pgquorum installed. Stop the gateways and replicators. To install pgquorum there
    again, run the statement in the detail.
    """

    code = "uninstalled"


class TableBusy(PgquorumError):
    """A long transaction uses the table. End that transaction, or repeat the request after it has ended."""

    code = "table_busy"


class ResolverMissing(PgquorumError):
    """The resolver of the collection is missing or cannot be called. Name a function that exists on every node
    (sql:schema.function).
    """

    code = "resolver_missing"


class EmbedderMisfit(PgquorumError):
    """The embedder does not fit the settings, its endpoint or the collection. Choose an endpoint that pgquorum
    collections embedders lists, in a command with --endpoint. If it is listed, check the name of the model, and the
    address and the key in PGQUORUM_EMBEDDERS.
    """

    code = "embedder_misfit"


class EmbedderUnavailable(PgquorumError):
    """The endpoint that embeds texts does not answer in time. Check the endpoint, and try again. A write need not
    wait for it: a row with `"embedding": null` gets its embedding later.
    """

    code = "embedder_unavailable"


class RerankerMisfit(PgquorumError):
    """The reranker does not fit the settings or its endpoint. Choose an endpoint that pgquorum collections
    rerankers lists. If it is listed, check the name of the model, and the address and the key in
    PGQUORUM_RERANKERS. An endpoint may also refuse too many candidates.
    """

    code = "reranker_misfit"


class RerankerUnavailable(PgquorumError):
    """The endpoint that reranks matches does not answer in time. Check the endpoint, and try again. Until it is
    back, search without `rerank`. If it is only slow, raise `timeoutMs`, or lower `rerank.candidates`.
    """

    code = "reranker_unavailable"


class TextRefused(PgquorumError):
    """The endpoint refuses to embed this text. If the text is too long for the model, divide it into several rows.
    Otherwise read the log of the endpoint.
    """

    code = "text_refused"


class DocumentBusy(PgquorumError):
    """The request could not get or keep its turn to change the document. The puts and deletes of one document take
    turns. Repeat the request. Until a repeat succeeds, the document may have passages of two versions.
    """

    code = "document_busy"


class ChangeRefused(PgquorumError):
    """This part of a collection cannot be changed. Add a CRDT field with another name."""

    code = "change_refused"


class NotSupported(PgquorumError):
    """The request is not supported. Remove the field, option or trigger that the detail names, or change the
    collection to allow it. If the error is in the log of a replicator, check with `pgquorum versions` that no
    process is older than the others.
    """

    code = "not_supported"


class NodeNotFound(PgquorumError):
    """There is no such node. List the nodes with `pgquorum nodes`."""

    code = "node_not_found"


class NodeExists(PgquorumError):
    """This name belongs, or belonged, to another node. Choose another name, or remove the other node first. The
    name of a node that was declared lost cannot be used again.
    """

    code = "node_exists"


class NodeReachable(PgquorumError):
    """The node to be declared lost is running. Remove the node without ?lost=true. It then first sends the other
    nodes the changes that only it has. To give up those changes, stop the server of the node first.
    """

    code = "node_reachable"


class NodeAnswers(PgquorumError):
    """A server answers at the address of the node to be declared lost. The detail says what answered. A server that
    is starting, or that has no free connection, is alive: wait for it. If the data of the node is gone, repeat the
    request with ?despite=<answer>.
    """

    code = "node_answers"


class NodeRemoved(PgquorumError):
    """The node was removed from the cluster. Remove the node from PGQUORUM_NODES or from DNS. If the database was
    declared lost and is back, see docs/operating/nodes.md#adding-removing-and-restoring-nodes.
    """

    code = "node_removed"


class DiscoveryFailed(PgquorumError):
    """The nodes could not be found in DNS. The detail says what DNS and the databases answered. Correct the records
    or PGQUORUM_DISCOVERY, and start again. See docs/start/your-databases.md.
    """

    code = "discovery_failed"


class LastNode(PgquorumError):
    """The last node cannot be removed. No node would take writes. Add another node first, or promote a learner."""

    code = "last_node"


class TooFewNodes(PgquorumError):
    """Too few full nodes would remain for a collection. A learner holds no shard, and counts as no copy. Add or
    promote another node first, or lower these numbers with `pgquorum collections change <collection>`.
    """

    code = "too_few_nodes"


class RebalanceRunning(PgquorumError):
    """Another rebalance is running. The detail names its job. Only one rebalance runs at a time: wait for that job
    or cancel it, then repeat the request.
    """

    code = "rebalance_running"


class MembershipBusy(PgquorumError):
    """Another node is joining or leaving. The detail names the node. Nodes join and leave one at a time: repeat the
    request when the job of that node has ended.
    """

    code = "membership_busy"


class TooFewSlots(PgquorumError):
    """A server has too few replication slots or WAL senders. The request would give a node more peers than its
    server allows, and has changed nothing. The detail names the setting. Raise it and restart that server: pgquorum
    doctor says how much is needed.
    """

    code = "too_few_slots"


class VectorNotFound(PgquorumError):
    """There is no such vector. Check the id: the vector was never written, or it was deleted. To read a write that
    was made just now, send its token.
    """

    code = "vector_not_found"


class InvalidVector(PgquorumError):
    """The vector is not valid. Send an array of finite numbers, or {"base64": little-endian float32}. A sparse
    vector is {"indices", "values"}. A bit vector is a string of 0 and 1. With an embedder, put the text into the
    field that it names.
    """

    code = "invalid_vector"


class DimensionMismatch(PgquorumError):
    """The vector has the wrong dimension. Embed with the model that the collection was made for. `pgquorum
    collections show <name>` shows its dimension.
    """

    code = "dimension_mismatch"


class InvalidKey(PgquorumError):
    """The id is not valid. Use a string of 1 to 512 bytes without the character NUL as the id."""

    code = "invalid_key"


class InvalidMetadata(PgquorumError):
    """The metadata is not valid. Send a JSON object without the character NUL, of at most 1 MiB and 64 levels."""

    code = "invalid_metadata"


class ConsistencyNotMet(PgquorumError):
    """Too few replicas confirmed the write in time. The write is stored on the nodes that the receipt names, and
    will reach the other nodes. To wait for the missing confirmations, send the write to any gateway again, with the
    same Idempotency-Key and with Idempotency-Retry: true. If the error names a transaction, repeat only its commit.
    """

    code = "consistency_not_met"


class InvalidToken(PgquorumError):
    """The token is not valid. Send the token unchanged, as the answer to the write contained it, and for the same
    collection.
    """

    code = "invalid_token"


class NotYetVisible(PgquorumError):
    """No node has the write of the token yet. Try again, with a larger timeoutMs, or read without the token.
    `pgquorum replicas` says which node is behind.
    """

    code = "not_yet_visible"


class ConstraintViolated(PgquorumError):
    """A constraint or trigger of the table refuses the row. Nothing of the batch was written on that node. Correct
    the row so that it meets the constraint, and send the batch again.
    """

    code = "constraint_violated"


class VersionMismatch(PgquorumError):
    """The current version of the vector is not the expected one. Read the vector again, then repeat the request
    with its version.
    """

    code = "version_mismatch"


class IdempotencyKeyReused(PgquorumError):
    """The idempotency key was already used with another body. Use a new key for each new request."""

    code = "idempotency_key_reused"


class CrdtUnknownField(PgquorumError):
    """The collection declares no such CRDT field. Use a field from conflicts.crdt of the collection, or add the
    field there.
    """

    code = "crdt_unknown_field"


class CrdtWrongOperation(PgquorumError):
    """The type of the CRDT field has no such operation. Use increment for a g-counter, increment or decrement for a
    pn-counter, set for an lww-register, and add or remove for an or-set.
    """

    code = "crdt_wrong_operation"


class CrdtBadValue(PgquorumError):
    """The value cannot be used in this operation. For a counter, send a whole number from 1. For other fields, keep
    to the limits in docs/concepts/conflicts.md#crdt-fields-and-patches.
    """

    code = "crdt_bad_value"


class CrdtOverflow(PgquorumError):
    """The CRDT field is full. The largest value of a counter is 9007199254740991, and a set has at most 10000
    elements. Nothing was changed. Remove elements from the set, or use another field.
    """

    code = "crdt_overflow"


class ShardElsewhere(PgquorumError):
    """This node does not hold the shard. Write through the gateway, or on a node that holds the shard. `pgquorum
    shards <collection>` lists those nodes.
    """

    code = "shard_elsewhere"


class VersionMissing(PgquorumError):
    """The row has no version. The table is still being attached, or the row was written while the triggers of the
    table were disabled. Wait until the table is attached, or update the row: any update gives it a version.
    """

    code = "version_missing"


class DeadLetterNotFound(PgquorumError):
    """There is no such dead letter. List the dead letters with `pgquorum dead-letters`. This one may have been
    replayed or discarded.
    """

    code = "dead_letter_not_found"


class ReplayFailed(PgquorumError):
    """The change still cannot be applied. The dead letter now has the new reason. Remove the cause on the node of
    the letter and replay it again, or discard it.
    """

    code = "replay_failed"


class ClashNotFound(PgquorumError):
    """There is no such clash. List the clashes with `pgquorum clashes`. This one may have been resolved, or one of
    its rows has changed.
    """

    code = "clash_not_found"


class LateTransactionNotFound(PgquorumError):
    """There is no such late transaction. List them with `pgquorum writer late`. This one may have been dismissed,
    or the node that has its record is down.
    """

    code = "late_transaction_not_found"


class ConflictNotFound(PgquorumError):
    """There is no such conflict record. List the conflict records with `pgquorum conflicts`."""

    code = "conflict_not_found"


class PositionExpired(PgquorumError):
    """The position is no longer available. Read the state again, then continue without a position."""

    code = "position_expired"


class NotResolvable(PgquorumError):
    """The conflict or clash cannot be resolved in this way. Nothing was changed. Decide otherwise, or write the
    values that you need yourself. `pgquorum conflicts show <id>` shows the losing row.
    """

    code = "not_resolvable"


class DdlFailed(PgquorumError):
    """A job could not change an index or a column. The detail says what Postgres has refused. Remove the cause and
    repeat the request.
    """

    code = "ddl_failed"


class JobNotFound(PgquorumError):
    """There is no such job. List the jobs with `pgquorum jobs`. A job is deleted a week after it has ended."""

    code = "job_not_found"


class BackupNotFound(PgquorumError):
    """There is no such backup. List the backups of the target with `pgquorum backup list`."""

    code = "backup_not_found"


class PgDumpMissing(PgquorumError):
    """The process has no pg_dump that is new enough. Install the client programs of Postgres where pgquorum runs,
    or set PGQUORUM_PG_BIN to their folder.
    """

    code = "pg_dump_missing"


class PgDumpFailed(PgquorumError):
    """A client program of Postgres has failed. Check that the program can connect to the node and read its tables,
    with the role and the TLS settings of the replicator. Then start the work again.
    """

    code = "pg_dump_failed"


class JobNotCancellable(PgquorumError):
    """The job can no longer be cancelled. Wait for its end and read its result with `pgquorum jobs wait <id>`."""

    code = "job_not_cancellable"


class JobCancelled(PgquorumError):
    """The job was cancelled. Somebody has cancelled the job. Start the work again if you still want it."""

    code = "job_cancelled"


class JobAbandoned(PgquorumError):
    """The job failed because its replicators stopped repeatedly while they ran it. The logs of the replicators say
    why they stopped. Remove the cause, then start the work again.
    """

    code = "job_abandoned"


class LeaseHeld(PgquorumError):
    """Somebody else holds the lease. The answer names the holder. Send waitMs to wait in line for the lease."""

    code = "lease_held"


class LeaseLost(PgquorumError):
    """The lease is no longer held with this epoch. It was not renewed in time, was released or handed over, or the
    process that held it has stopped. Stop the work that needs the lease. Acquire the lease again to get a new
    epoch.
    """

    code = "lease_lost"


class Fenced(PgquorumError):
    """The write names a lease that is not held with this epoch. Stop the work that needs the lease. The detail says
    whether anything was written: a lease can end while a write is on its way to the replicas.
    """

    code = "fenced"


class LeaseHolderUnknown(PgquorumError):
    """This holder does not wait for the lease. A lease can be handed only to a holder that waits for it, because
    somebody must keep it alive. Let the new holder acquire the lease with waitMs, and then transfer it.
    """

    code = "lease_holder_unknown"


class LeaseTtlTooShort(PgquorumError):
    """The TTL is too short for the distance to the nodes. A holder must reach a majority of the nodes several times
    within each TTL. Ask for at least the TTL that the detail names.
    """

    code = "lease_ttl_too_short"


class LeaseUnsupported(PgquorumError):
    """Leases cannot work in this cluster. Use the addresses of the servers themselves, not those of a connection
    pooler. If the cluster has two voters, add a witness or a third node.
    """

    code = "lease_unsupported"


class WriterElsewhere(PgquorumError):
    """The shard of a leased collection has no writer that can take the write. Its writer has failed or is changing,
    and nothing was written. Another node takes over if a majority of the nodes and of the replicas is up, with
    their replicators. Repeat the request.
    """

    code = "writer_elsewhere"


class DemandImpossible(PgquorumError):
    """There are too few replicas or zones for the copies and zones that are asked for. This try has written
    nothing. Ask for fewer copies or zones, in the request or in the definition of the collection. Or add nodes, or
    raise the replication factor if it has one. `pgquorum nodes` shows the zone of each node. Learners do not count
    until you promote them.
    """

    code = "demand_impossible"


class ReplicasUnavailable(PgquorumError):
    """Too few replicas are available. Nothing was written. `pgquorum nodes` shows which nodes are down. Try again."""

    code = "replicas_unavailable"


class StaleShardMap(PgquorumError):
    """The shard map has changed. Try again."""

    code = "stale_shard_map"


class Timeout(PgquorumError):
    """The request took too long. Try again with a larger timeoutMs."""

    code = "timeout"


class TransactionAborted(PgquorumError):
    """The transaction was rolled back. Nothing was written. Retry the whole transaction from its beginning. The
    field `reason` says what has happened.
    """

    code = "transaction_aborted"


class TransactionNotFound(PgquorumError):
    """There is no such transaction. Use the id and the API key with which the transaction was begun. Its outcome is
    known for ten minutes after that.
    """

    code = "transaction_not_found"


class TransactionCommitted(PgquorumError):
    """The transaction is already committed. It cannot be continued or rolled back. Begin a new transaction."""

    code = "transaction_committed"


class PatchContested(PgquorumError):
    """The transaction is committed, but one of its patches may lose. Another node has patched the same row at the
    same time, usually because a node or a link has failed. Do not repeat the transaction. Send each of its patched
    rows a patch with empty metadata at quorum, which decides the race. Then read the rows, and write the missing
    fields again.
    """

    code = "patch_contested"


class TransactionTooLarge(PgquorumError):
    """The transaction has too many or too large rows. Divide the work into smaller transactions, or raise
    PGQUORUM_WHOLE_TRANSACTION_BYTES_MAX on all gateways and replicators.
    """

    code = "transaction_too_large"


class TooManyTransactions(PgquorumError):
    """Too many transactions are open. Commit or roll back other transactions first. PGQUORUM_OPEN_TRANSACTIONS_MAX
    is the limit, and one caller gets at most two thirds of it.
    """

    code = "too_many_transactions"


class ConditionFailed(PgquorumError):
    """A condition of the transaction does not hold. The transaction was rolled back. Read the row again before you
    begin another one.
    """

    code = "condition_failed"


class WriteNotRepeatable(PgquorumError):
    """A second write would make a trigger count twice. The first write may be committed, and may have lost a
    conflict. Read the row. If it lacks your change, send a request with a new Idempotency-Key, which counts as
    another write.
    """

    code = "write_not_repeatable"


class WriteOutcomeUnknown(PgquorumError):
    """The outcome of the write is not known. The write may or may not have been committed. Repeat it with the same
    Idempotency-Key, and with Idempotency-Retry: true. That is safe. If the error names a transaction, repeat only
    its commit.
    """

    code = "write_outcome_unknown"


class Overloaded(PgquorumError):
    """The gateway has too many requests at once. Try again after the time in Retry-After."""

    code = "overloaded"


class NotReady(PgquorumError):
    """The service is not ready. Try again in a few seconds. If the error stays, run `pgquorum status`."""

    code = "not_ready"


class ShuttingDown(PgquorumError):
    """The service is stopping. Use another gateway."""

    code = "shutting_down"


class SettingsInvalid(PgquorumError):
    """The settings are not valid. Correct these settings in the environment or in pgquorum.yaml. `pgquorum
    settings` lists all settings.
    """

    code = "settings_invalid"


class ProgramTooOld(PgquorumError):
    """This program is too old for the cluster. It has changed nothing. Run the release that the other processes
    have: `pgquorum versions` lists them.
    """

    code = "program_too_old"


class UpgradeUnfinished(PgquorumError):
    """An upgrade is not finished. Upgrade all gateways and replicators, then run `pgquorum versions raise`."""

    code = "upgrade_unfinished"


class MigrationChanged(PgquorumError):
    """The database was set up by a build with other migrations. If a development build has set it up, export its
    rows with that build: see docs/operating/upgrades.md. Otherwise this installation is damaged: install pgquorum
    again.
    """

    code = "migration_changed"


class MigrationFailed(PgquorumError):
    """A migration failed. The migration was rolled back. End long transactions on the node, check it with `pgquorum
    doctor`, and start again.
    """

    code = "migration_failed"


class NodeCannotServe(PgquorumError):
    """A node answers, but cannot do the work. The log of the server and `pgquorum status` say what it lacks. Try
    again when that is repaired.
    """

    code = "node_cannot_serve"


class NodeUnreachable(PgquorumError):
    """A node cannot be reached. Check that its server is running, and that its address is right."""

    code = "node_unreachable"


class NodeMisfit(PgquorumError):
    """A database does not match the settings of this cluster. Use the settings with which the cluster was
    initialized. `pgquorum doctor` compares them with each database.
    """

    code = "node_misfit"


class PreflightFailed(PgquorumError):
    """A database lacks something that replication needs. Run `pgquorum doctor`, and then the statements that it
    prints.
    """

    code = "preflight_failed"


class PositionLost(PgquorumError):
    """A position in a change log is no longer available. The node copies the changes that it missed from the other
    nodes automatically. Wait until `pgquorum replicas` no longer shows `resync`.
    """

    code = "position_lost"


class SlotInUse(PgquorumError):
    """Another replicator reads this slot. This replicator takes over when the other one ends. If you did not want a
    standby, stop one of them.
    """

    code = "slot_in_use"


class LockLost(PgquorumError):
    """Another process has taken over this work. This process was suspended or disconnected for a while, and is on
    standby now. If that happens often, check its network and the load of its machine.
    """

    code = "lock_lost"


class SchemaDrift(PgquorumError):
    """A table differs between nodes. The detail names the table and the column. Alter the table, so that it is the
    same on all nodes.
    """

    code = "schema_drift"


class BackupTargetNotAllowed(PgquorumError):
    """The settings do not allow this backup target. Name a place in PGQUORUM_BACKUP_TARGET or
    PGQUORUM_BACKUP_ALLOWED_TARGETS, or below one of them.
    """

    code = "backup_target_not_allowed"


class BackupTargetRefused(PgquorumError):
    """The backup target refuses access. Check the rights on the folder, or the bucket and the credentials for S3.
    The detail has the cause.
    """

    code = "backup_target_refused"


class BackupTargetUnreachable(PgquorumError):
    """The backup target does not answer. Check the endpoint of S3 and the network, or the disk of the folder. The
    detail has the cause.
    """

    code = "backup_target_unreachable"


class BackupTargetFull(PgquorumError):
    """The backup target is full. Free some space, keep fewer backups, or choose another target."""

    code = "backup_target_full"


class BackupFileMissing(PgquorumError):
    """A file of the backup is missing. Put back a copy of the file that the detail names, or use another backup."""

    code = "backup_file_missing"


class BackupDamaged(PgquorumError):
    """A file of the backup is damaged. Put back a copy of the file that the detail names, or use another backup."""

    code = "backup_damaged"


class BackupKeyMissing(PgquorumError):
    """The backup is encrypted for a key that this server does not have. Put the private key into
    PGQUORUM_BACKUP_IDENTITY_FILE, for the replicators.
    """

    code = "backup_key_missing"


class PostgresMissing(PgquorumError):
    """No Postgres with pgvector was found. Install Postgres with pgvector, micromamba, or Python with pip. Or set
    PGQUORUM_PG_BIN to the folder of its programs.
    """

    code = "postgres_missing"


class EmbeddedFailed(PgquorumError):
    """An embedded node cannot run. Check that the data folder can be written and that its disk has room. The logs
    of the nodes are in that folder.
    """

    code = "embedded_failed"


class NotEmbedded(PgquorumError):
    """The cluster has no embedded nodes. Only the embedded nodes of `pgquorum up` can do this. Stop and start your
    own databases with their own tools.
    """

    code = "not_embedded"


class MajorityNeeded(PgquorumError):
    """The cluster needs this node for its majority. Start the other nodes first, with `pgquorum nodes start
    <name>`, and wait until they take part again.
    """

    code = "majority_needed"


class AlreadyRunning(PgquorumError):
    """Another running cluster uses this data folder. Stop that cluster first, or set another PGQUORUM_DATA_DIR."""

    code = "already_running"


class InvariantBroken(PgquorumError):
    """An invariant of replication does not hold. The process stops so that the nodes do not diverge. Report this
    error, with the log.
    """

    code = "invariant_broken"


class Internal(PgquorumError):
    """An unexpected error occurred. Search the log for the requestId, and report the error with those lines."""

    code = "internal"
