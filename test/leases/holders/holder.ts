/**
 * A program that waits in the queue for one lease, and increments counters while it has the lease. It behaves badly on
 * purpose: it ignores the loss of the lease. It stops writing only when the test has reported a newer holder to it, and
 * a write is then refused.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import pg from 'pg';
import { PostgresLeaseNetwork } from '#core/leases/network.pg.ts';
import { LeaseStore } from '#core/leases/store.ts';
import type { NodeAddress } from '#core/platform/config/settings.ts';
import { isPgquorumError } from '#core/platform/errors/error.ts';
import { isConnectionError } from '#core/postgres/classify.ts';
import { sqlStateOf } from '#core/postgres/sqlstate.ts';
import { nowMs } from './times.ts';

export interface HolderOptions {
  readonly holder: string;
  readonly cluster: string;
  readonly resource: string;
  readonly ttlMs: number;
  /** The pause between two writes through the gateway. */
  readonly pauseMs: number;
  /** The addresses for the lease alone. Writes use `nodes`, so a holder whose lease is cut off can still write. */
  readonly leaseNodes: readonly NodeAddress[];
  readonly nodes: readonly NodeAddress[];
  /** The address of the collection `counters` at a gateway. */
  readonly counters: string;
}

export interface Grant {
  readonly kind: 'grant';
  readonly holder: string;
  readonly epoch: number;
  readonly atMs: number;
}

export interface Write {
  readonly kind: 'write';
  /** `gateway`, or the name of the node for a write by SQL. Each of them has its own counter row. */
  readonly through: string;
  readonly epoch: number;
  readonly beganMs: number;
  readonly endedMs: number;
  readonly outcome: 'acknowledged' | 'refused' | 'failed';
  readonly count?: number;
  /** For SQL: the lease epoch that the node knew when the transaction began. Null if the resource was free. */
  readonly known?: number | null;
}

type Outcome = Pick<Write, 'outcome' | 'count' | 'known'> & { readonly beganMs?: number };

const options = JSON.parse(process.argv[2]!) as HolderOptions;
const { holder, resource, ttlMs, pauseMs } = options;
let newestEpoch = 0;
process.on('message', (epoch: number) => (newestEpoch = Math.max(newestEpoch, epoch)));
process.on('disconnect', () => process.exit());

async function throughGateway(epoch: number): Promise<Outcome> {
  const query = 'consistency=quorum&timeoutMs=5000';
  const read = await fetch(`${options.counters}/vectors/gateway?${query}`);
  const found = (await read.json()) as { metadata: { count: number } };
  if (read.status !== 200) return failure(read.status, found);
  const count = found.metadata.count + 1;
  const beganMs = nowMs();
  const written = await fetch(`${options.counters}/vectors?${query}`, {
    method: 'POST',
    headers: { 'content-type': 'application/json', lease: `${resource};${epoch}` },
    body: JSON.stringify({ vectors: [{ id: 'gateway', embedding: [1, 2], metadata: { count } }] }),
  });
  const body = (await written.json()) as { code?: string };
  if (written.status === 200) return { outcome: 'acknowledged', count, beganMs };
  return body.code === 'fenced' ? { outcome: 'refused', beganMs } : failure(written.status, body);
}

function failure(status: number, body: object): Outcome {
  if (status !== 503 && status !== 504) throw new Error(`the gateway answered ${JSON.stringify(body)}`);
  return { outcome: 'failed' };
}

const pools = options.nodes.map(({ name, url }) => {
  const pool = new pg.Pool({ connectionString: url, max: 1 });
  // Ignores connection errors: the next statement fails, or opens a new connection.
  pool.on('error', () => undefined).on('connect', (client) => client.on('error', () => undefined));
  return { name, pool };
});

async function bySql(epoch: number, { name, pool }: (typeof pools)[number]): Promise<Outcome> {
  try {
    // These statements are one transaction.
    const [known, , counted] = (await pool.query(
      `select epoch::int from pgquorum.lease where resource = '${resource}';
       select pgquorum.fence('${resource}', ${epoch});
       update counters set metadata = jsonb_build_object('count', (metadata ->> 'count')::int + 1)
         where id = '${name}' returning (metadata ->> 'count')::int as count`,
    )) as unknown as pg.QueryResult<{ epoch: number; count: number }>[];
    return { outcome: 'acknowledged', count: counted!.rows[0]!.count, known: known!.rows[0]?.epoch ?? null };
  } catch (cause) {
    const state = sqlStateOf(cause);
    if (state === 'PQ040') return { outcome: 'refused' };
    if (state === 'PQ041' || state === 'PQ042' || isConnectionError(cause)) return { outcome: 'failed' };
    throw cause;
  }
}

/** Repeats `write` until an attempt is refused that began after this process had learned of a newer holder. */
async function count(through: string, epoch: number, write: () => Promise<Outcome>, everyMs: number) {
  for (; ; await sleep(everyMs)) {
    const isOld = newestEpoch > epoch;
    const beganMs = nowMs();
    const outcome = await write();
    process.send!({ kind: 'write', through, epoch, beganMs, endedMs: nowMs(), ...outcome } satisfies Write);
    if (isOld && outcome.outcome === 'refused') return;
  }
}

const store = new LeaseStore(new PostgresLeaseNetwork(options.cluster, options.leaseNodes), {
  holder,
  ttlMs,
});
for (;;) {
  const outcome = await store.acquire(resource).catch((cause: unknown) => {
    // The holder is still cut off, or the machine is busy.
    if (isPgquorumError(cause) && ['replicas_unavailable', 'lease_ttl_too_short'].includes(cause.code))
      return sleep(pauseMs);
    throw cause;
  });
  if (outcome?.kind !== 'granted') continue;
  const epoch = Number(outcome.lease.epoch);
  process.send!({ kind: 'grant', holder, epoch, atMs: nowMs() } satisfies Grant);
  await Promise.all([
    count('gateway', epoch, () => throughGateway(epoch), pauseMs),
    ...pools.map((node) => count(node.name, epoch, () => bySql(epoch, node), pools.length * pauseMs)),
  ]);
}
