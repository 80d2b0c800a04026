/**
 * The job `import-index` removes the vector index of a collection while many rows are imported, and builds it again
 * afterwards, on one node after the other. Adding many rows to an HNSW index one by one takes several times as long.
 * Meanwhile searches compare all rows.
 *
 * Gateways that import share a lock on the job's home (locks.imports). The job does not wait for it, because it would
 * keep other jobs from running, but polls every few seconds. If a gateway dies, the server releases its lock, and
 * the index is built.
 *
 * Invariant: a node is in the stored list `lacking` before its index is removed, until it has the index again. So no
 * crash leaves a node without its index. A joining node builds its own (joining/finish-join.pg.ts). If the job is
 * cancelled, it builds the index at once, and gateways slow their imports down (data/imports/large-loads.pg.ts).
 *
 * Postgres removes and builds an index only when older transactions have ended, which takes hours during a pg_dump. So
 * a node with a long transaction keeps its index, or gets it after the other nodes.
 */
import { readCollection } from '../../collections/catalog.pg.ts';
import { tableNameOf } from '../../collections/definition.ts';
import { indexName } from '../../collections/indexes.ts';
import { defineJob, jobWaits, type JobHandle, type JobNode, type JobWork } from '../../jobs/job.ts';
import { hasCode, PgquorumError } from '../../platform/errors/error.ts';
import { until } from '../../platform/loops.ts';
import { locks } from '../../postgres/locks.ts';
import { settled } from '../../postgres/settled.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import { waitForCatchUp, markNow } from '../../replication/verify/catch-up.pg.ts';
import { countVectors, reconcileIndexes } from '../indexes/reconcile.pg.ts';
import { wantedIndexes } from '../indexes/wanted.ts';
import { changeIndexes, tryLockIndexes } from './index-job.pg.ts';
import { withNodes, type OpenNode } from './nodes.pg.ts';

export interface ImportIndexJob {
  readonly arguments: { readonly collection: string };
  readonly unit: 'percent';
  readonly checkpoint: Checkpoint;
  readonly result: { readonly collection: string };
}
export const importIndexJob = defineJob<ImportIndexJob>({
  kind: 'import-index',
  unit: 'percent',
  rollsBack: true,
});

interface Checkpoint {
  /** Names of the nodes whose index was removed. */
  readonly lacking: readonly string[];
  /** How many times the job has waited for rows that were still on their way, or for a long transaction. */
  readonly waits: number;
}

const arriveWithinMs = 5000;
/** After about ten minutes the build begins all the same. Rows that come later are added one by one. */
const waitsMax = 60;
/** A transaction that does not end within this time counts as long. */
const longMs = 5000;

export const importIndexWork: JobWork<ImportIndexJob> = (job, { home, nodes }) =>
  withNodes(nodes, job.signal, ({ open }) => new ImportIndex(job, { home, nodes, open }).run(), 'live');

interface JobPlace {
  readonly home: JobNode;
  readonly nodes: readonly JobNode[];
  /** The nodes that can be reached. */
  readonly open: readonly OpenNode[];
}

class ImportIndex {
  readonly #job: JobHandle<ImportIndexJob>;
  readonly #collection: string;
  readonly #place: JobPlace;
  readonly #lacking: Set<string>;
  #waits: number;
  #built = 0;

  constructor(job: JobHandle<ImportIndexJob>, place: JobPlace) {
    this.#job = job;
    this.#collection = job.arguments.collection;
    this.#place = place;
    const { lacking, waits } = job.checkpoint ?? { lacking: [], waits: 0 };
    this.#lacking = new Set(lacking);
    this.#waits = waits;
  }

  async run(): Promise<ImportIndexJob['result']> {
    const { open, nodes } = this.#place;
    await this.#waitForImports();
    const here = open.filter(({ name }) => this.#lacking.has(name));
    await this.#waitForRows(here);
    for (const node of here) {
      await this.#waitForImports();
      if (this.#waits < waitsMax && (await this.#hasLongTransaction(node))) {
        this.#waits += 1;
        await this.#report(0, true);
        continue;
      }
      await this.#build(node);
      this.#lacking.delete(node.name);
      this.#built += 1;
      await this.#report(0, true);
    }
    const left = nodes.find(({ name }) => this.#lacking.has(name))?.name;
    if (left !== undefined) {
      const when = here.some(({ name }) => name === left)
        ? 'a long transaction there has ended'
        : 'it can be reached';
      throw jobWaits(`the index is built on ${left} when ${when}`);
    }
    return { collection: this.#collection };
  }

  /** While rows are imported, this removes the index where it still is, also on a node that has come back. */
  async #waitForImports(): Promise<void> {
    if (this.#job.isRollback) return;
    const { home, open } = this.#place;
    const at = open.find(({ name }) => name === home.name);
    if (at === undefined) throw new PgquorumError('node_unreachable', `node ${home.name}`);
    // The lock is released at the end of the statement.
    const { rows } = await at.client.query<{ over: boolean }>(
      `select pg_try_advisory_xact_lock(${locks.imports('$1::text')}) as over`,
      [this.#collection],
    );
    if (rows[0]!.over) return;
    await this.#remove();
    throw jobWaits('the vector index is built when the import is over');
  }

  async #remove(): Promise<void> {
    const having: OpenNode[] = [];
    for (const node of this.#place.open) {
      if (this.#lacking.has(node.name) || !(await tryLockIndexes(node.client, this.#collection))) continue;
      const joined = await node.client.query('select from pgquorum.node where joining_since is null');
      if (joined.rows.length > 0 && !(await this.#hasLongTransaction(node))) having.push(node);
    }
    if (having.length === 0) return;
    for (const { name } of having) this.#lacking.add(name);
    await this.#report(0, true);
    await settled(
      having.map(async ({ client }) => {
        const collection = await readCollection(client, this.#collection);
        // The indexes of an attached table belong to its owner.
        if (collection === null || collection.definition.attached !== undefined) return;
        const absent = { kind: 'absent', name: indexName(collection.table) } as const;
        await reconcileIndexes(client, tableNameOf(collection.table), [absent], {
          dropWithinMs: 2 * longMs,
        }).catch((cause: unknown) => {
          // A long transaction has begun meanwhile. The index may be invalid now, and the build replaces it.
          if (!hasCondition(cause, 'lock_not_available')) throw cause;
        });
      }),
    );
  }

  /** Checks transactions that have a snapshot, or a lock on the table. Autovacuum has no user, and gives way. */
  async #hasLongTransaction({ client }: OpenNode): Promise<boolean> {
    let running: readonly string[] | null = null;
    const haveEnded = async (): Promise<boolean> => {
      const { rows } = await client.query<{ id: string }>(
        `select distinct l.virtualtransaction as id from pg_locks l join pg_stat_activity a on a.pid = l.pid
         where a.datname = current_database() and a.usesysid is not null and a.pid <> pg_backend_pid()
           and (l.locktype = 'virtualxid' and a.backend_xmin is not null
             or l.relation = (select c.relation from pgquorum.collection c where c.name = $1))
           and ($2::text[] is null or l.virtualtransaction = any($2))`,
        [this.#collection, running],
      );
      running = rows.map(({ id }) => id);
      return rows.length === 0;
    };
    return !(await until(haveEnded, { everyMs: 50, withinMs: longMs, signal: this.#job.signal }));
  }

  /** Rows that arrive after the build are added one by one, so most of them should be there before. */
  async #waitForRows(nodes: readonly OpenNode[]): Promise<void> {
    if (nodes.length === 0 || this.#waits >= waitsMax || this.#job.isRollback) return;
    const { signal } = this.#job;
    const patience = { collection: this.#collection, keys: [], withinMs: arriveWithinMs, signal };
    const behind = await waitForCatchUp(await markNow(this.#place.open), nodes, patience);
    if (behind.length === 0) return;
    this.#waits += 1;
    await this.#report(0, true);
    throw jobWaits('the vector index is built when the rows of the import are on all nodes');
  }

  async #build(open: OpenNode): Promise<void> {
    const { client, node } = open;
    const build = async (): Promise<void> => {
      const collection = await readCollection(client, this.#collection);
      if (collection === null) return;
      const wanted = wantedIndexes(collection, await countVectors(client, collection), ['embedding']);
      await reconcileIndexes(client, tableNameOf(collection.table), wanted, {
        monitor: { node: node.address, onProgress: (share) => this.#report(share, false) },
      });
    };
    await changeIndexes(open, this.#collection, '', build).catch((cause: unknown) => {
      if (!hasCode(cause, 'ddl_failed')) throw cause;
      // Nobody else would build the index. So the job tries again also after errors like a full disk.
      throw new PgquorumError('replicas_unavailable', cause.detail, { cause });
    });
  }

  /** `share`: how much of the next index is built. */
  #report(share: number, isCheckpoint: boolean): Promise<void> {
    const checkpoint: Checkpoint = { lacking: [...this.#lacking], waits: this.#waits };
    const total = this.#built + this.#lacking.size;
    const done = total === 0 ? 0 : Math.round((1000 * (this.#built + share)) / total) / 10;
    return this.#job.report(
      { done, total: 100, unit: 'percent' },
      ...(isCheckpoint ? ([checkpoint] as const) : []),
    );
  }
}
