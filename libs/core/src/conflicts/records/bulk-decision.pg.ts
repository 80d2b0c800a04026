/**
 * Restores or resolves many conflicts as a job. For each key with a conflict, in key order, it does the same as the
 * call for a single record.
 *
 * Each key has its own transaction on the primary of its shard, so a user's write waits only while the job works on one
 * key. The job can be repeated from any checkpoint: a resolved conflict is not found again, and a second restore only
 * writes the same row once more.
 */
import type pg from 'pg';
import { readCollection, type CollectionRow } from '../../tables/catalog.pg.ts';
import { isPgquorumError, PgquorumError } from '../../platform/errors/error.ts';
import { defineJob, type JobHandle, type JobNode, type JobWork } from '../../jobs/job.ts';
import { isNodeFailure, isUnreachable } from '../../postgres/classify.ts';
import { closeClient, connect } from '../../postgres/connect.pg.ts';
import { requestError } from '../../postgres/request-error.ts';
import { deadlineIn } from '../../postgres/deadline.ts';
import { sqlStateOf } from '../../postgres/sqlstate.ts';
import { ShardPlacement, withoutLearners, type PlacementSettings } from '../../topology/index.ts';
import type { ShardNumber } from '../../model/versioning/version.ts';
import { conflictFilter, filterConditions, type BulkDecisionArguments, type BulkDecision } from './query.ts';
import { retryOnLock } from './record-transaction.pg.ts';
import type { ConflictJson } from '../../model/changes/conflict-record.ts';
import { resolveKey } from './resolution.pg.ts';
import { restoreVersionOn } from './restorer.pg.ts';
import { readTopology } from '../../topology/index.pg.ts';

export interface BulkDecisionJob {
  readonly arguments: BulkDecisionArguments;
  readonly unit: 'conflicts';
  readonly checkpoint: Checkpoint;
  readonly result: Pick<Checkpoint, 'decided' | 'refused' | 'listed'> & {
    readonly action: BulkDecision['action'];
    readonly collection: string | null;
  };
}
export const bulkDecisionJob = defineJob<BulkDecisionJob>({
  kind: 'decide-conflicts',
  unit: 'conflicts',
});

const keysPerPage = 500;
/** A key that is locked for longer is skipped and reported. */
const keyWithinMs = 30_000;
const listedMax = 100;

interface Checkpoint {
  /** Names of the nodes that are finished. */
  readonly past: readonly string[];
  /** The last key that is done on the current node. */
  readonly after: string | null;
  readonly total: number;
  readonly decided: number;
  readonly refused: number;
  readonly listed: readonly { readonly id: string; readonly code: string; readonly reason: string }[];
}

const beginning: Checkpoint = { past: [], after: null, total: 0, decided: 0, refused: 0, listed: [] };

interface OpenNode {
  readonly name: string;
  readonly client: pg.Client;
}

export const bulkDecisionWork =
  (placement: PlacementSettings): JobWork<BulkDecisionJob> =>
  async (job, { nodes }) => {
    const { action, ...filter } = job.arguments;
    const wanted = { action, filter: conflictFilter(filter) };
    const open = await openNodes(nodes);
    try {
      const collection = await readCollection(open[0]!.client, wanted.filter.collection!);
      if (collection === null)
        throw new PgquorumError('collection_not_found', `collection ${wanted.filter.collection}`);
      const placed = new ShardPlacement(
        withoutLearners(await readTopology(open[0]!.client), nodes),
        placement,
      );
      const primaryOf = (shard: number): string | undefined =>
        placed
          .replicasOf(collection, shard as ShardNumber)
          .find((name) => open.some((node) => node.name === name));
      return await new BulkDecisionRun({ job, open, wanted, collection }, primaryOf).run();
    } finally {
      await Promise.all(open.map(({ client }) => closeClient(client)));
    }
  };

/** Connects to all reachable nodes. If the primary of a shard is down, the next replica is used. */
async function openNodes(nodes: readonly JobNode[]): Promise<OpenNode[]> {
  const open: OpenNode[] = [];
  for (const { name, address } of nodes) {
    try {
      const client = await connect(address, {
        application: 'pgquorum conflicts',
        answerWithinMs: 2 * keyWithinMs,
      });
      open.push({ name, client });
    } catch (cause) {
      if (!isUnreachable(cause)) throw cause;
    }
  }
  if (open.length === 0) throw new PgquorumError('replicas_unavailable', 'no node can be reached');
  return open;
}

interface Parts {
  readonly job: JobHandle<BulkDecisionJob>;
  readonly open: readonly OpenNode[];
  readonly wanted: BulkDecision;
  readonly collection: CollectionRow;
}

class BulkDecisionRun {
  readonly #parts: Parts;
  readonly #shards: ReadonlyMap<string, readonly number[]>;
  #at: Checkpoint;

  constructor(parts: Parts, primaryOf: (shard: number) => string | undefined) {
    this.#parts = parts;
    const all = Array.from({ length: parts.collection.table.shards }, (_, shard) => shard);
    this.#shards = new Map(
      parts.open.map(({ name }) => [name, all.filter((shard) => primaryOf(shard) === name)]),
    );
    this.#at = parts.job.checkpoint ?? beginning;
  }

  async run(): Promise<BulkDecisionJob['result']> {
    const { open, wanted, job } = this.#parts;
    if (job.checkpoint === null) {
      const counts = await Promise.all(open.map((node) => this.#count(node)));
      await this.#note({ total: counts.reduce((sum, count) => sum + count, 0) });
    }
    for (const node of open) {
      if (this.#at.past.includes(node.name)) continue;
      await this.#decideOn(node);
      await this.#note({ past: [...this.#at.past, node.name], after: null });
    }
    const { decided, refused, listed } = this.#at;
    return { action: wanted.action, collection: wanted.filter.collection, decided, refused, listed };
  }

  async #decideOn(node: OpenNode): Promise<void> {
    for (;;) {
      const page = await this.#page(node, this.#at.after);
      for (const { id } of page) {
        this.#parts.job.signal.throwIfAborted();
        await this.#decide(node, id);
      }
      if (page.length === 0) return;
      await this.#note({ after: page.at(-1)!.key });
    }
  }

  async #decide({ client }: OpenNode, id: string): Promise<void> {
    const progress = { commitSent: false };
    const attempt = {
      id,
      deadline: deadlineIn(keyWithinMs, this.#parts.job.signal),
      progress,
      expected: [],
    };
    try {
      const done = await retryOnLock(client, attempt, (on, record) => this.#work(on, record));
      if (done !== null) this.#at = { ...this.#at, decided: this.#at.decided + 1 };
    } catch (cause) {
      // The key is not to blame, so the job runs again, or fails as a whole.
      if (isNodeFailure(cause)) throw cause;
      const error = requestError(cause);
      const reason = isPgquorumError(error)
        ? { code: error.code, reason: error.detail }
        : { code: 'internal', reason: `SQLSTATE ${sqlStateOf(cause) ?? 'unknown'}` };
      const { refused, listed } = this.#at;
      this.#at = {
        ...this.#at,
        refused: refused + 1,
        listed: listed.length < listedMax ? [...listed, { id, ...reason }] : listed,
      };
    }
  }

  async #work(client: pg.ClientBase, record: ConflictJson): Promise<{ readonly done: true }> {
    if (this.#parts.wanted.action === 'restore') await restoreVersionOn(client, record);
    else
      await resolveKey(client, {
        table: this.#parts.collection.table,
        key: record.key_texts,
        row: { kind: 'keep' },
        decidedBy: 'user',
        reason: 'resolved by a call for many',
      });
    return { done: true };
  }

  #conditions(node: OpenNode): { readonly where: string; readonly values: unknown[] } {
    const values: unknown[] = [];
    const bind = (value: unknown): string => `$${values.push(value)}`;
    const shards = `c.shard = any(${bind(this.#shards.get(node.name))}::int[])`;
    return { where: [shards, ...filterConditions(this.#parts.wanted.filter, bind)].join(' and '), values };
  }

  async #count(node: OpenNode): Promise<number> {
    const { where, values } = this.#conditions(node);
    const { rows } = await node.client.query<{ count: number }>(
      `select count(distinct c.key)::int as count from pgquorum.conflict c where ${where}`,
      values,
    );
    return rows[0]!.count;
  }

  /**
   * Reads the next keys with conflicts. If a key has several losing writes, takes the one with the greatest version.
   */
  async #page(node: OpenNode, after: string | null): Promise<{ id: string; key: string }[]> {
    const { where, values } = this.#conditions(node);
    const beyond = after === null ? '' : ` and c.key > $${values.push(after)}`;
    const { rows } = await node.client.query<{ id: string; key: string }>(
      `select distinct on (c.key) c.id, c.key from pgquorum.conflict c where ${where}${beyond}
       order by c.key, c.loser_epoch desc, c.loser_hlc desc, c.loser_origin desc,
       c.loser_counter desc limit ${keysPerPage}`,
      values,
    );
    return rows;
  }

  async #note(change: Partial<Checkpoint>): Promise<void> {
    this.#at = { ...this.#at, ...change };
    const done = this.#at.decided + this.#at.refused;
    await this.#parts.job.report(
      { done, total: Math.max(done, this.#at.total), unit: 'conflicts' },
      this.#at,
    );
  }
}
