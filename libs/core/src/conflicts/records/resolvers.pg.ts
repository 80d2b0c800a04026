/**
 * Runs custom resolvers on one node, for the open conflicts in the shards for which that node is the primary. A lock
 * makes sure that usually only one process does this. Even if two processes do, the transaction that writes the result
 * keeps them from resolving a key twice (resolver-run.pg.ts).
 */
import type pg from 'pg';
import { listCollections, type CollectionRow } from '../../tables/catalog.pg.ts';
import type { ShardNumber } from '../../model/versioning/version.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { every, type Schedule } from '../../platform/loops.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { Sessions } from '../../postgres/sessions.pg.ts';
import { NodeLock } from '../../postgres/node-lock.pg.ts';
import { WorkChecks } from '../../postgres/work-checks.pg.ts';
import type { DefinitionCheck } from '../../ddl/index.pg.ts';
import { attemptIsDueSql, saveAttempt } from './resolver-attempts.pg.ts';
import { openFunction, readFunction } from './resolver-function.pg.ts';
import { runResolver } from './resolver-run.pg.ts';
import { parseResolverName, ResolverFailure, type Resolver } from './resolver.ts';

/** The interval of polling for conflicts while there are collections with resolvers. */
const pollMs = 250;
/** At most this many keys of a collection are resolved before moving on to the next collection. */
const keysMax = 100;

export interface ResolversOptions {
  readonly node: ClusterNode;
  readonly isPrimary: (collection: CollectionRow, shard: ShardNumber) => boolean;
  readonly timeoutMs: number;
  readonly logger: Logger;
  readonly onResolved: (collection: string, records: number) => void;
  readonly onFailed: (collection: string) => void;
}

/** Runs until the signal aborts or the node is lost. */
export async function runResolvers(options: ResolversOptions, schedule: Schedule): Promise<void> {
  const { address } = options.node;
  const { signal } = schedule;
  await using checks = WorkChecks.on(address);
  const connection = { application: 'pgquorum resolvers', answerWithinMs: options.timeoutMs + 30_000 };
  await NodeLock.hold(address, 'resolvers', schedule, async (lock) => {
    await using sessions = new Sessions([options.node], connection);
    await every(schedule, async () => {
      if (!(await checks.isAny(anyResolverSql))) return sessions.close();
      await lock.check();
      const client = await sessions.on(options.node.name);
      const collections = await collectionsWithResolver(client);
      return (await resolveAll({ ...options, client, signal }, collections)) ? 0 : pollMs;
    });
  });
}

const anyResolverSql = `exists (select from pgquorum.collection c where c.definition -> 'conflicts' ? 'resolver')`;

const collectionsWithResolver = async (client: pg.Client): Promise<CollectionRow[]> =>
  (await listCollections(client)).filter(({ definition }) => definition.conflicts.resolver !== undefined);

interface Running extends ResolversOptions {
  readonly client: pg.Client;
  readonly signal: AbortSignal;
}

/** Returns whether a conflict was resolved. */
async function resolveAll(running: Running, collections: readonly CollectionRow[]): Promise<boolean> {
  if (collections.length === 0) return false;
  const { rows } = await running.client.query<{ name: string }>(
    `select name from unnest($1::text[]) name
      where exists (select from pgquorum.conflict c where c.collection = name and c.state = 'open')`,
    [collections.map(({ name }) => name)],
  );
  let worked = false;
  for (const collection of collections) {
    if (running.signal.aborted || !rows.some(({ name }) => name === collection.name)) continue;
    worked = (await resolveCollection({ ...running, collection })) || worked;
  }
  return worked;
}

interface InCollection extends Running {
  readonly collection: CollectionRow;
}

interface DueKey {
  readonly key: readonly string[];
  readonly records: readonly string[];
}

async function resolveCollection(options: InCollection): Promise<boolean> {
  const { client, collection, signal, logger } = options;
  const name = collection.definition.conflicts.resolver!;
  const opened = await openResolver(options, name);
  const due = await dueKeys(options, name, opened instanceof ResolverFailure ? null : opened.version);
  let worked = false;
  for (const { key, records } of due) {
    if (signal.aborted) return worked;
    const failed = (error: string): void => {
      options.onFailed(collection.name);
      logger.warn({ collection: collection.name, resolver: name, error }, 'a resolver failed');
    };
    if (opened instanceof ResolverFailure) {
      await saveAttempt(client, { records, resolver: name, version: null, error: opened.message });
      failed(opened.message);
      continue;
    }
    const outcome = await runResolver({
      client,
      table: collection.table,
      key,
      resolver: opened,
      node: options.node.name,
    });
    if (outcome.kind === 'resolved') {
      worked = true;
      options.onResolved(collection.name, outcome.records);
    } else if (outcome.kind === 'failed') failed(outcome.error);
  }
  return worked;
}

async function openResolver(
  { client, timeoutMs }: InCollection,
  name: string,
): Promise<Resolver | ResolverFailure> {
  try {
    return await openFunction(client, parseResolverName(name), timeoutMs);
  } catch (cause) {
    if (cause instanceof ResolverFailure) return cause;
    throw cause;
  }
}

/** Keys with open conflicts that are due, in the shards for which this node is the primary. */
async function dueKeys(
  { client, collection, isPrimary }: InCollection,
  resolver: string,
  version: string | null,
): Promise<DueKey[]> {
  const shards = Array.from({ length: collection.table.shards }, (_, shard) => shard).filter((shard) =>
    isPrimary(collection, shard as ShardNumber),
  );
  const { rows } = await client.query<{ key: string[]; records: string[] }>(
    `select (jsonb_agg(c.key_texts) -> 0) as key, array_agg(c.id::text) as records from pgquorum.conflict c
     where c.collection = $1 and c.state = 'open' and c.kind <> 'clash' and c.shard = any($2::integer[])
     and ${attemptIsDueSql('c', '$3::text', '$4::text')}
     group by c.key order by c.key limit ${keysMax}`,
    [collection.name, shards, resolver, version],
  );
  return rows;
}

/** Refuses a collection whose custom resolver does not exist on the node. */
export const resolverCheck: DefinitionCheck = async (client, { conflicts }) => {
  if (conflicts.resolver === undefined) return;
  const source = await readFunction(client, parseResolverName(conflicts.resolver));
  if ('missing' in source) throw new PgquorumError('resolver_missing', source.missing);
};
