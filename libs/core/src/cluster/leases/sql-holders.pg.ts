/**
 * The loop `sql-leases` of a replicator. It holds leases for the SQL sessions of its node, as long as each SQL session
 * holds the advisory lock of its request (migrations/000013_sql_leases.sql).
 */
import type pg from 'pg';
import { isPgquorumError } from '../../platform/errors/error.ts';
import { every, until, type Schedule } from '../../platform/loops.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import { NodeLock } from '../../postgres/node-lock.pg.ts';
import { WorkChecks } from '../../postgres/work-checks.pg.ts';
import { checkTtl } from '../topology/lease-names.ts';
import { PostgresLeaseNetwork } from './network.pg.ts';
import { LeaseStore, type WriterLease } from './store.ts';

export interface SqlHoldersOptions {
  readonly cluster: string;
  readonly node: ClusterNode;
  readonly nodes: readonly ClusterNode[];
  /** If the replicator or its node is frozen for this long, the leases end. */
  readonly ttlMs: number;
}

const pollEveryMs = 100;

interface Request {
  readonly id: string;
  readonly resource: string;
  readonly holder: string;
  readonly ttlMs: number;
  readonly waitMs: number | null;
  readonly state: string;
  readonly isWanted: boolean;
}

const requestsSql = `select r.id, r.resource, r.holder, r.ttl_ms as "ttlMs", r.wait_ms as "waitMs", r.state,
    (r.id, r.pid) in (select (l.classid::bigint << 32) | l.objid::bigint, l.pid from pg_locks l
      where l.locktype = 'advisory' and l.objsubid = 1 and l.granted and l.pid is not null) as "isWanted"
  from pgquorum.lease_request r`;

/** Runs until the signal aborts or an error occurs. */
export async function runSqlHolders(options: SqlHoldersOptions, schedule: Schedule): Promise<void> {
  const { cluster, node, ttlMs } = options;
  const connection = { application: 'pgquorum sql leases', answerWithinMs: ttlMs, pipeline: true };
  await using checks = WorkChecks.on(node.address);
  await every(schedule, async () => {
    if (!(await checks.isAny('exists (select from pgquorum.lease_request)'))) return;
    const network = new PostgresLeaseNetwork(cluster, () => options.nodes.map(({ address }) => address));
    await NodeLock.hold(node.address, 'sql leases', schedule, (lock) =>
      withConnection(node.address, connection, async (client) => {
        await using store = new LeaseStore(network, { holder: node.name, ttlMs });
        const holders = new SqlHolders(client, store);
        const isIdle = async (): Promise<boolean> => {
          if (!(await holders.poll())) return true;
          await lock.check();
          return false;
        };
        if (!schedule.signal.aborted) await until(isIdle, { everyMs: pollEveryMs, stop: schedule.signal });
      }),
    );
  });
}

interface Served {
  readonly giveUp: AbortController;
  /** Resolves when the request has its answer. */
  readonly lease: Promise<WriterLease | null>;
}

class SqlHolders {
  readonly #client: pg.Client;
  readonly #store: LeaseStore;
  /** By the id of the request. */
  readonly #served = new Map<string, Served>();
  #failure: unknown;

  constructor(client: pg.Client, store: LeaseStore) {
    this.#client = client;
    this.#store = store;
  }

  /** Returns false if there are no requests. */
  async poll(): Promise<boolean> {
    if (this.#failure !== undefined) throw this.#failure;
    const { rows } = await this.#client.query<Request>({ name: 'lease requests', text: requestsSql });
    for (const request of rows) {
      const { id, state, isWanted } = request;
      const served = this.#served.get(id);
      // A request in state `taken` that is not in `#served` was taken by an earlier replicator process. Serve it again,
      // because any lease for it ended with that process.
      if (isWanted && served === undefined && (state === 'new' || state === 'taken')) {
        const giveUp = new AbortController();
        this.#served.set(id, { giveUp, lease: this.#watched(this.#serve(request, giveUp.signal)) });
      } else if (!isWanted && served?.giveUp.signal.aborted !== true) void this.#watched(this.#end(id));
    }
    return rows.length > 0;
  }

  /** Catches an error of `work`. The next poll throws it. */
  #watched<T>(work: Promise<T>): Promise<T | null> {
    return work.catch((cause: unknown) => {
      this.#failure ??= cause;
      return null;
    });
  }

  async #serve(
    { id, resource, holder, ttlMs, waitMs }: Request,
    signal: AbortSignal,
  ): Promise<WriterLease | null> {
    const answer = (state: string, { epoch, detail }: { epoch?: string; detail?: string } = {}) =>
      this.#client.query(
        'update pgquorum.lease_request set state = $2, epoch = $3, detail = $4 where id = $1',
        [id, state, epoch, detail],
      );
    await answer('taken');
    try {
      checkTtl(ttlMs);
      const outcome = await this.#store.acquire(resource, {
        holder,
        waitMs: waitMs ?? Infinity,
        signal,
        onBehalf: { ttlMs },
      });
      await answer(
        outcome.kind,
        outcome.kind === 'held' ? { detail: outcome.by.holder } : { epoch: outcome.lease.epoch },
      );
      return outcome.kind === 'held' ? null : outcome.lease;
    } catch (cause) {
      if (signal.aborted) return null;
      if (!isPgquorumError(cause)) throw cause;
      await answer('failed', { detail: cause.detail });
      return null;
    }
  }

  async #end(id: string): Promise<void> {
    const served = this.#served.get(id);
    served?.giveUp.abort();
    await (await served?.lease)?.release();
    await this.#client.query('delete from pgquorum.lease_request r where r.id = $1', [id]);
    this.#served.delete(id);
  }
}
