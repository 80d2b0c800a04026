/**
 * Removes pgquorum from all databases of a cluster, and leaves plain tables. The steps are:
 *
 * 1. While users go on writing, the changes are drained and all rows are compared, as for a detach.
 * 2. Every node is closed to writes, and the last changes are drained.
 * 3. Every node gets the flag of an uninstall (postgres/uninstalled.pg.ts).
 * 4. One database after the other loses its schema, and then its slots. From then on, that database accepts writes
 *    again.
 *
 * Invariant: a node has the flag only while it is closed, and no schema is dropped before all nodes have the flag. So
 * every write that commits under pgquorum is on all nodes, and a run that finds all flags continues with step 4. Unlike
 * a detach, an uninstall closes the nodes by triggers and not by locks. Locks would be released if the process were
 * killed, even when some nodes no longer replicate.
 */
import type { NodeAddress } from '#core/platform/config/settings.ts';
import { hasCode, isPgquorumError } from '#core/platform/errors/error.ts';
import { failpoint } from '#core/platform/faults/failpoint.ts';
import { retry } from '#core/platform/loops.ts';
import { isKind } from '#core/postgres/classify.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { quoteTable } from '#core/postgres/identifier.ts';
import { inLockOrder, locks } from '#core/postgres/locks.ts';
import { Sessions, type Session } from '#core/postgres/sessions.pg.ts';
import { awaitAll } from '#core/postgres/await-all.ts';
import { dryRun } from '#core/postgres/transaction.pg.ts';
import { clearUninstallFlag, setUninstallFlag } from '#core/postgres/uninstalled.pg.ts';
import { withWatchdog } from '#core/postgres/watchdog.pg.ts';
import { listCollections, lockBriefly } from '#core/tables/catalog.pg.ts';
import type { CollectionTable } from '#core/tables/definition.ts';
import { versionTable } from '#core/tables/trigger.ts';
import { presentNodes } from '#core/topology/index.ts';
import { detachWaitMsDefault } from '#core/ddl/index.ts';
import { Drain } from '../table/drain.pg.ts';
import { lockOutWriters } from '../table/attach.pg.ts';
import { closeNode, isClosedBecause, openNode, withMembershipLocks } from '#core/membership/index.pg.ts';
import { refuseDependents, requireComplete } from './checks.pg.ts';
import {
  findDatabases,
  ofUninstall,
  refusedUnlessForced,
  uninstallRefused,
  type Database,
  type Databases,
  type FindOptions,
} from './databases.pg.ts';
import { keepValues, strip, sweep, type KeptTable } from './strip.pg.ts';

export interface UninstallOptions extends Omit<FindOptions, 'withoutDown'> {
  /** Checks and compares, and changes nothing. */
  readonly dryRun?: boolean;
  /** How long to wait for changes that are on their way, and for the locks of users. */
  readonly waitMs?: number;
  /** Called when a step begins. */
  readonly onStep?: (step: string) => void | Promise<void>;
}

export interface UninstalledDatabase {
  readonly name: string;
  /** False if an earlier run has removed the schema. */
  readonly wasInstalled: boolean;
  readonly kept: readonly KeptTable[];
  /** Replication origins that only a superuser may drop. */
  readonly originsLeft: readonly string[];
}

export interface UninstallReport {
  /** The tables of the collections, quoted as in SQL. */
  readonly tables: readonly string[];
  /** The collections with the index `async`, which is dropped with the schema pgquorum. */
  readonly losingIndex: readonly { readonly collection: string; readonly isAttached: boolean }[];
  readonly databases: readonly UninstalledDatabase[];
  readonly skipped: Databases['skipped'];
  /** The nodes on which rows were written while this ran. From now on, writes there reach no other node. */
  readonly written: readonly string[];
}

type Open = Session<NodeAddress>;

/** The reason in the error that writers get on a closed node. */
const closedBecause =
  'pgquorum is being uninstalled; if that was interrupted, run pgquorum uninstall again, or with --cancel';

export async function uninstall(options: UninstallOptions): Promise<UninstallReport> {
  const found = await findDatabases(options);
  const run = new Uninstall(options, found);
  const planned = await run.plan();
  if (options.dryRun === true) return planned;
  return exclusively(options, found, async (open) => ({ ...planned, ...(await run.execute(open)) }));
}

/** Opens the nodes that an interrupted uninstall has closed to writes. Skips nodes that do not answer. */
export async function cancelUninstall(
  request: Omit<UninstallOptions, 'force' | 'dryRun'>,
): Promise<{ readonly opened: readonly string[]; readonly skipped: Databases['skipped'] }> {
  const options = { ...request, withoutDown: true };
  const found = await findDatabases(options);
  const plain = found.all.find(({ kind, isFlagged }) => kind === 'plain' && isFlagged);
  if (plain !== undefined)
    throw uninstallRefused(
      'interrupted',
      `pgquorum is already removed from ${plain.name}, so it is too late to cancel: run pgquorum uninstall --yes`,
    );
  const opened = await exclusively(options, found, (open) => reopen(nodesAmong(open, found), options));
  return { opened, skipped: found.skipped };
}

/** A text that changes if the nodes, collections or shard maps change. The checks of an uninstall rely on these. */
const fingerprint = ({ all, topology }: Databases): string =>
  JSON.stringify([
    all.map(({ name, kind, isFlagged }) => [name, kind, isFlagged]),
    presentNodes(topology).map(({ name, number, joining, change }) => [name, number, joining, change]),
    [...topology.collections.values()].map(({ name, revision, live }) => [name, revision, live?.map]),
  ]);

/** Runs `work` while no node can join and no collection can change. A process that starts waits meanwhile. */
function exclusively<T>(
  options: FindOptions,
  found: Databases,
  work: (open: readonly Open[]) => Promise<T>,
): Promise<T> {
  return withMembershipLocks(addressesOf(found.all), async (open) => {
    for (const { client } of inLockOrder(open))
      await lockBriefly(client, () => client.query(`select pg_advisory_lock(${locks.collections})`));
    if (fingerprint(await findDatabases(options)) !== fingerprint(found))
      throw uninstallRefused('busy', 'nodes, collections or shards were changed meanwhile: try again');
    return work(open);
  });
}

const addressesOf = (all: readonly Database[]): NodeAddress[] => all.map(({ address }) => address);

const nodesAmong = (open: readonly Open[], { all }: Databases): Open[] =>
  open.filter((_, at) => all[at]!.kind === 'node');

/** Repeats `work` while it fails because of the locks of other sessions. */
const whileLocked = <T>(
  { waitMs = detachWaitMsDefault }: UninstallOptions,
  work: () => Promise<T>,
): Promise<T> =>
  retry(work, {
    on: (cause) => hasCode(cause, 'table_busy') || isKind(cause, 'deadlock'),
    everyMs: 200,
    withinMs: waitMs,
  });

/** Each node is opened on a new connection, so that one that hangs or fails does not keep the others closed. */
async function reopen(nodes: readonly Open[], options: UninstallOptions): Promise<string[]> {
  const opened = await awaitAll(
    nodes.map(({ name, node }) =>
      withConnection(node, { application: 'pgquorum uninstall', answerWithinMs: 30_000 }, async (client) => {
        await clearUninstallFlag(client);
        if (!(await isClosedBecause(client, closedBecause))) return [];
        await whileLocked(options, () => openNode(client, name, () => Promise.resolve(true)));
        return [name];
      }),
    ),
  );
  return opened.flat();
}

class Uninstall {
  readonly #options: UninstallOptions;
  readonly #found: Databases;
  readonly #waitMs: number;
  readonly #tables: readonly CollectionTable[];
  /** True if an earlier run has already closed and drained all nodes. */
  readonly #isDecided: boolean;
  /** The write counter (pgquorum.dot) of each node when this run began. */
  readonly #counters = new Map<string, string>();

  constructor(options: UninstallOptions, found: Databases) {
    this.#options = options;
    this.#found = found;
    this.#waitMs = options.waitMs ?? detachWaitMsDefault;
    this.#tables = [...found.topology.collections.values()].flatMap(({ live }) => live?.table ?? []);
    this.#isDecided = found.all.every(({ kind, isFlagged }) => kind !== 'node' || isFlagged);
  }

  /** Step 1 at the top of this file: checks and compares the nodes, and changes nothing. */
  async plan(): Promise<UninstallReport> {
    const { all, skipped } = this.#found;
    await using sessions = new Sessions(addressesOf(all), { application: 'pgquorum uninstall' });
    const open = await sessions.onAll();
    const nodes = nodesAmong(open, this.#found);
    const databases: UninstalledDatabase[] = [];
    for (const [at, session] of open.entries()) {
      const { name, client } = session;
      const wasInstalled = all[at]!.kind !== 'plain';
      if (wasInstalled) await refuseDependents(session);
      const kept = wasInstalled ? await dryRun(client, () => keepValues(client)) : [];
      databases.push({ name, wasInstalled, kept, originsLeft: [] });
    }
    for (const { name, client } of nodes) {
      const { rows } = await client.query<{ counter: string }>(
        `select coalesce(pg_sequence_last_value('pgquorum.dot'), 0)::text as counter`,
      );
      this.#counters.set(name, rows[0]!.counter);
    }
    if (!this.#isDecided && this.#options.force !== true) await this.#compare(nodes);
    const tables = this.#tables.map(({ schema, table }) => quoteTable({ schema, name: table }));
    const losingIndex = [...this.#found.topology.collections.values()].flatMap(({ name, live }) =>
      live?.definition.index.type === 'async'
        ? [{ collection: name, isAttached: live.definition.attached !== undefined }]
        : [],
    );
    return { tables, losingIndex, databases, skipped, written: await this.#written(nodes) };
  }

  async #compare(nodes: readonly Open[]): Promise<void> {
    const { all, topology } = this.#found;
    const dataNodes = presentNodes(topology).filter(({ role }) => role !== 'witness');
    const lacking = dataNodes.find(
      ({ name }) => all.find((database) => database.name === name)!.kind !== 'node',
    );
    if (lacking !== undefined)
      throw refusedUnlessForced(
        'rows',
        `the database of ${lacking.name} is no node any more, so it cannot be compared: declare the node lost`,
      );
    for (const node of nodes) await requireComplete(node, topology);
    for (const table of this.#tables) {
      await this.#options.onStep?.(`comparing ${table.collection} on all nodes`);
      const drain = await Drain.on(nodes, table, ofUninstall);
      await drain.requireApplied(this.#waitMs);
      await drain.requireSameRows(this.#waitMs);
    }
  }

  /**
   * Returns the nodes on which applications have written since this run began. Throws if there are several, unless
   * forced: after the uninstall, their rows would diverge without any error.
   */
  async #written(nodes: readonly Open[]): Promise<string[]> {
    const written: string[] = [];
    for (const { name, client } of nodes) {
      const versions = (await listCollections(client)).map(
        ({ table }) => `exists (select from ${versionTable(table)} v, pgquorum.node n
          where v.origin = n.number and v.counter > $1 and not v.applied)`,
      );
      // Check the sequence first, which saves reading the version tables of an idle node.
      const { rowCount } = await client.query(
        `select where case when pg_sequence_last_value('pgquorum.dot') > $1
          then ${versions.join(' or ') || 'false'} end`,
        [this.#counters.get(name)],
      );
      if (rowCount === 1) written.push(name);
    }
    if (written.length < 2 || this.#options.force === true) return written;
    throw refusedUnlessForced(
      'writes',
      `applications write on ${written.join(' and ')}, and afterwards each write would stay on its node: stop ` +
        'them, or let all of them write to one node',
    );
  }

  /** Steps 2 to 4 at the top of this file: closes the nodes, flags them, and removes pgquorum. */
  async execute(open: readonly Open[]): Promise<Partial<UninstallReport>> {
    const { cluster, onStep } = this.#options;
    const written = this.#isDecided ? [] : await this.#decide(nodesAmong(open, this.#found));
    const databases: UninstalledDatabase[] = [];
    for (const [at, session] of open.entries()) {
      const wasInstalled = this.#found.all[at]!.kind !== 'plain';
      if (wasInstalled) await onStep?.(`removing pgquorum from ${session.name}`);
      const kept = wasInstalled ? await whileLocked(this.#options, () => strip(session)) : [];
      await sweep(session.client, cluster, session.name);
      databases.push({ name: session.name, wasInstalled, kept, originsLeft: [] });
    }
    // Drop slots and origins a second time. Only now is it certain that no process has work left on any node.
    for (const [at, { client, name }] of open.entries())
      databases[at] = { ...databases[at]!, originsLeft: await sweep(client, cluster, name) };
    return { databases, written };
  }

  /**
   * Closes and flags the nodes (steps 2 and 3), and opens them again after a failure. Returns the nodes that were being
   * written.
   */
  async #decide(nodes: readonly Open[]): Promise<string[]> {
    try {
      // With `force`, settle the transactions in doubt here. Without it, the comparison has already settled them.
      if (this.#options.force === true && nodes.length > 0)
        for (const table of this.#tables)
          await (await Drain.on(nodes, table, ofUninstall)).trySettling(this.#waitMs);
      await this.#requireNoLongReaders(nodes);
      await this.#options.onStep?.('closing all nodes to writes');
      return await withWatchdog(nodes, () => this.#closeAndFlag(nodes));
    } catch (cause) {
      await reopen(nodes, this.#options).catch((opening: unknown) => {
        throw uninstallRefused(
          'interrupted',
          `${textOf(cause)}; nodes may still refuse writes (${textOf(opening)}): run pgquorum uninstall again, or ` +
            'with --cancel',
        );
      });
      throw cause;
    }
  }

  async #closeAndFlag(nodes: readonly Open[]): Promise<string[]> {
    await awaitAll(
      nodes.map(async ({ name, client }) => {
        await whileLocked(this.#options, () => closeNode(client, name, closedBecause));
        failpoint('uninstall-closed');
      }),
    );
    await this.#drain(nodes);
    const written = await this.#written(nodes);
    for (const { client } of nodes) {
      await setUninstallFlag(client);
      failpoint('uninstall-flagged');
    }
    return written;
  }

  /**
   * Throws if a session holds a lock on a table for long, as pg_dump does. The schema could not be dropped, so the node
   * would stay closed to writes until that session ends.
   */
  async #requireNoLongReaders(nodes: readonly Open[]): Promise<void> {
    for (const { name, client } of nodes) {
      const { rows } = await client.query<{ target: string }>(
        `select distinct l.relation::regclass::text as target from pg_locks l join pg_class r on r.oid = l.relation
         where l.database = (select d.oid from pg_database d where d.datname = current_database())
         and r.relkind in ('r', 'p') and (r.oid in (select c.relation from pgquorum.collection c)
           or r.relnamespace = 'pgquorum'::regnamespace and r.relname like 'version%')`,
      );
      for (const { target } of rows)
        await whileLocked(this.#options, () =>
          dryRun(client, () => lockOutWriters(client, target, name, 'access exclusive')),
        );
    }
  }

  async #drain(nodes: readonly Open[]): Promise<void> {
    if (this.#options.force !== true)
      for (const node of nodes) await requireComplete(node, this.#found.topology);
    await awaitAll(
      this.#tables.map(async (table) => {
        const drain = await Drain.on(nodes, table, ofUninstall);
        if (this.#options.force === true) await drain.wait(this.#waitMs, { parked: true });
        else await drain.requireApplied(this.#waitMs);
      }),
    );
  }
}

const textOf = (cause: unknown): string => (isPgquorumError(cause) ? cause.detail : String(cause));
