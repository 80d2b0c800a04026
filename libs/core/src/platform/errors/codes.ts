/**
 * The registry of error codes: the HTTP and gRPC status, whether a retry can help, and a hint for the operator. Codes
 * are stable forever; their texts may improve. docs/reference/errors.md is generated from this table.
 */
import { accessCodes } from './access-codes.ts';
import { entry, type CodeEntry } from './code-entry.ts';
import { jobCodes } from './job-codes.ts';
import { leaseCodes } from './lease-codes.ts';
import { nodeCodes } from './node-codes.ts';
import { vectorCodes } from './vector-codes.ts';

export const errorCodes = {
  // requests
  malformed_json: entry(
    400,
    'INVALID_ARGUMENT',
    false,
    'The body is not valid JSON',
    'Send a JSON document with content-type application/json.',
  ),
  unsupported_media_type: entry(
    415,
    'INVALID_ARGUMENT',
    false,
    'The content type is not supported',
    'Send application/json.',
  ),
  invalid_request: entry(
    400,
    'INVALID_ARGUMENT',
    false,
    'The request is not valid',
    'The detail names the field and what is wrong with it.',
  ),
  unknown_field: entry(
    400,
    'INVALID_ARGUMENT',
    false,
    'The request has an unknown field',
    'Remove the field that the detail names, or correct its spelling.',
  ),
  invalid_name: entry(
    400,
    'INVALID_ARGUMENT',
    false,
    'The name is not allowed',
    'Names of collections match ^[a-z][a-z0-9_]{0,47}$.',
  ),
  body_too_large: entry(
    413,
    'RESOURCE_EXHAUSTED',
    false,
    'The body is too large',
    'Send smaller batches, or raise PGQUORUM_BODY_BYTES_MAX.',
  ),
  answer_too_large: entry(
    400,
    'INVALID_ARGUMENT',
    false,
    'The answer would be too large',
    'Ask for fewer vectors at a time, or leave out embeddings and metadata. An export has no size limit.',
  ),
  batch_too_large: entry(
    413,
    'RESOURCE_EXHAUSTED',
    false,
    'The batch has too many items',
    'Send smaller batches, or raise PGQUORUM_BATCH_ITEMS_MAX.',
  ),
  route_not_found: entry(
    404,
    'NOT_FOUND',
    false,
    'There is no such route',
    'See docs/reference/api.md, or GET /openapi.json.',
  ),
  ...accessCodes,
  // collections
  collection_not_found: entry(
    404,
    'NOT_FOUND',
    false,
    'There is no such collection',
    'Create it with PUT /v1/collections/{name}.',
  ),
  collection_exists: entry(
    409,
    'ALREADY_EXISTS',
    false,
    'The collection exists with a different definition',
    'Read its definition with GET /v1/collections/{name}, or choose another name.',
  ),
  table_exists: entry(
    409,
    'ALREADY_EXISTS',
    false,
    'A table with this name exists and is not a collection',
    'Choose another name.',
  ),
  collection_attached: entry(
    409,
    'FAILED_PRECONDITION',
    false,
    'The table existed before it was attached, so DELETE does not remove it',
    'Detach it first with POST /v1/collections/{name}/detach. Then drop the table yourself.',
  ),
  not_attached: entry(
    409,
    'FAILED_PRECONDITION',
    false,
    'The collection is not an attached table',
    'To remove the collection together with its table, use DELETE.',
  ),
  table_changed: entry(
    409,
    'FAILED_PRECONDITION',
    false,
    'The table of the collection, or a column of it, was dropped, renamed, replaced or retyped on a node',
    'Nothing was written. The detail names the node, what happened, and what to do.',
  ),
  rows_differ: entry(
    409,
    'FAILED_PRECONDITION',
    false,
    'Several nodes have rows of the table, and they differ',
    'Nothing was changed. "rows" shows the differences. Repeat the request with "merge" to say which rows to keep.',
  ),
  conflicts_open: entry(
    409,
    'FAILED_PRECONDITION',
    false,
    'The collection has open conflicts',
    'The losing rows exist only in the conflict records. Resolve or restore them, or name a table for them in ' +
      '"losers".',
  ),
  attach_refused: entry(
    409,
    'FAILED_PRECONDITION',
    false,
    'The table cannot be attached as it is',
    'Nothing was changed. Each entry of "refusals" gives a reason and says what to do.',
  ),
  attach_incomplete: entry(
    409,
    'FAILED_PRECONDITION',
    false,
    'Not all rows of the attached table have reached all nodes',
    'Look for dead letters, paused collections and stopped replicators. Then repeat the attach request to continue.',
  ),
  detach_refused: entry(
    409,
    'FAILED_PRECONDITION',
    false,
    'The table cannot be detached, because some nodes may lack rows of it',
    'Nothing was changed. The detail says what is in the way, and what to do. With "force" the table is detached ' +
      'anyway, and each node keeps the rows that it has.',
  ),
  table_busy: entry(
    503,
    'UNAVAILABLE',
    true,
    'A long transaction uses the table',
    'End that transaction, or repeat the request after it has ended.',
  ),
  resolver_missing: entry(
    400,
    'INVALID_ARGUMENT',
    false,
    'The resolver of the collection is missing or cannot be loaded',
    'Name a function that exists on every node (sql:schema.function), or a module in the folder of ' +
      'resolvers (module:file).',
  ),
  models_not_extended: entry(
    409,
    'FAILED_PRECONDITION',
    false,
    'Models can only be added at the end of the list',
    'Send the old list, with the new models after it.',
  ),
  crdt_field_fixed: entry(
    409,
    'FAILED_PRECONDITION',
    false,
    'A CRDT field cannot change its type',
    'Add a field with another name.',
  ),
  dimension_not_indexable: entry(
    400,
    'INVALID_ARGUMENT',
    false,
    'The index cannot hold vectors of this dimension',
    'Use halfvec up to 4000 dimensions, or index {"type": "none"}.',
  ),
  not_supported: entry(
    400,
    'UNIMPLEMENTED',
    false,
    'This version does not support the request',
    'The detail says what is supported.',
  ),
  // vectors
  ...nodeCodes,
  ...vectorCodes,
  // dead letters
  dead_letter_not_found: entry(
    404,
    'NOT_FOUND',
    false,
    'There is no such dead letter',
    'List the dead letters with GET /v1/dead-letters. This one may have been replayed or discarded.',
  ),
  replay_failed: entry(
    409,
    'FAILED_PRECONDITION',
    false,
    'The change still cannot be applied',
    'The dead letter now has the new reason. Remove the cause on the node of the letter and replay it again, or ' +
      'discard it.',
  ),
  // conflicts
  conflict_not_found: entry(
    404,
    'NOT_FOUND',
    false,
    'There is no such conflict record',
    'List the conflict records with GET /v1/conflicts.',
  ),
  position_expired: entry(
    410,
    'FAILED_PRECONDITION',
    false,
    'The position is no longer available',
    'Read the state again, then continue without a position.',
  ),
  conflict_not_resolvable: entry(
    409,
    'FAILED_PRECONDITION',
    false,
    'The conflict cannot be resolved in this way',
    'The key has no row whose embedding could be kept. Send an embedding, or restore the losing row.',
  ),
  conflict_not_restorable: entry(
    409,
    'FAILED_PRECONDITION',
    false,
    'The losing row cannot be restored',
    'The table no longer has one of the columns of the losing row.',
  ),
  // jobs and statements on all nodes
  ...jobCodes,
  ...leaseCodes,
  // availability
  replicas_unavailable: entry(
    503,
    'UNAVAILABLE',
    true,
    'Too few replicas are available',
    'Nothing was written. GET /v1/cluster/nodes shows which nodes are down. Try again.',
  ),
  stale_shard_map: entry(503, 'UNAVAILABLE', true, 'The shard map has changed', 'Try again.'),
  timeout: entry(
    504,
    'DEADLINE_EXCEEDED',
    true,
    'The request took too long',
    'Try again with a larger timeoutMs.',
  ),
  write_outcome_unknown: entry(
    504,
    'DEADLINE_EXCEEDED',
    true,
    'The outcome of the write is not known',
    'The write may or may not have been committed. Repeat it with the same Idempotency-Key: that is safe.',
  ),
  overloaded: entry(
    503,
    'UNAVAILABLE',
    true,
    'The gateway has too many requests at once',
    'Try again after the time in Retry-After.',
  ),
  not_ready: entry(
    503,
    'UNAVAILABLE',
    true,
    'The service is not ready',
    'The detail says what it is waiting for.',
  ),
  shutting_down: entry(503, 'UNAVAILABLE', true, 'The service is stopping', 'Use another gateway.'),
  // operating
  settings_invalid: entry(
    500,
    'FAILED_PRECONDITION',
    false,
    'The settings are not valid',
    'The detail lists all mistakes; see docs/reference/settings.md.',
  ),
  schema_newer: entry(
    500,
    'FAILED_PRECONDITION',
    false,
    'The database has a newer schema than this program',
    'Run the newer program.',
  ),
  migration_failed: entry(
    500,
    'FAILED_PRECONDITION',
    false,
    'A migration failed',
    'The migration was rolled back. The detail contains the error of the statement.',
  ),
  node_cannot_serve: entry(
    503,
    'UNAVAILABLE',
    true,
    'A node answers, but cannot do the work',
    'GET /v1/cluster/health and the log of the server say what it lacks. Try again when that is repaired.',
  ),

  node_unreachable: entry(
    503,
    'UNAVAILABLE',
    true,
    'A node cannot be reached',
    'Check that its server is running, and that its address is right.',
  ),
  node_misfit: entry(
    500,
    'FAILED_PRECONDITION',
    false,
    'A database does not match the settings of this cluster',
    'The detail says what differs.',
  ),
  preflight_failed: entry(
    409,
    'FAILED_PRECONDITION',
    false,
    'A database lacks something that replication needs',
    'The detail contains the statement that adds it.',
  ),
  position_lost: entry(
    500,
    'FAILED_PRECONDITION',
    false,
    'A position in a change log is no longer available',
    'The node copies the changes that it missed from the other nodes automatically. GET /v1/replication/lag ' +
      'shows `resync` until the copy is complete.',
  ),
  slot_in_use: entry(
    503,
    'UNAVAILABLE',
    true,
    'Another replicator reads this slot',
    'You need not do anything: this replicator takes over when the other one ends.',
  ),
  lock_lost: entry(
    503,
    'UNAVAILABLE',
    true,
    'Another process has taken over this work',
    'This process was suspended or disconnected for a while, and another process does the work now. This ' +
      'process is on standby.',
  ),
  schema_drift: entry(
    500,
    'FAILED_PRECONDITION',
    false,
    'A table differs between nodes',
    'The detail names the table and the column. Alter the table, so that it is the same on all nodes.',
  ),
  // the embedded cluster
  postgres_missing: entry(
    500,
    'FAILED_PRECONDITION',
    false,
    'No Postgres with pgvector was found',
    'The detail lists the places that were searched, and says what to install.',
  ),
  embedded_failed: entry(
    500,
    'INTERNAL',
    false,
    'An embedded node cannot run',
    'The detail contains the error of Postgres and the path of its log.',
  ),
  already_running: entry(
    500,
    'FAILED_PRECONDITION',
    false,
    'Another running cluster uses this data folder',
    'Stop that cluster first, or set another PGQUORUM_DATA_DIR.',
  ),
  invariant_broken: entry(
    500,
    'INTERNAL',
    false,
    'An invariant of replication does not hold',
    'The process stops so that the nodes do not diverge. Please report this error, with the log.',
  ),
  internal: entry(
    500,
    'INTERNAL',
    false,
    'An unexpected error occurred',
    'The log has the details. Search the log for the requestId.',
  ),
} as const satisfies Record<string, CodeEntry>;

export type ErrorCode = keyof typeof errorCodes;
