/** Transactions with locking reads at QUORUM lose no update, whichever node runs them. Default settings. */
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import type { PgquorumClient, Transaction } from '../../../libs/client/index.ts';
import { convergedServers, withUserSession } from '../../harness/checkers/states.ts';
import type { Cluster } from '../../harness/cluster.ts';
import { stopLog } from '../../harness/faults/database.ts';
import { moveTo, opened } from '../../writer/writer.ts';
import { createCollection, isWhole, startLeaseCluster } from '../../leases/holders/cluster.ts';

let cluster: Cluster;
let clients: PgquorumClient[];
let client: PgquorumClient;
beforeAll(async () => {
  cluster = await startLeaseCluster({ replicators: 'one', gateways: 2 });
  clients = [0, 1].map((at) => cluster.client(at, { deadlineMs: 120_000 }));
  client = clients[0]!;
});
afterAll(() => cluster?.[Symbol.asyncDispose]());

const patient = { consistency: 'quorum', timeoutMs: 120_000, retryForMs: 120_000 } as const;
const n1 = () => cluster.servers[0]!;

async function create(name: string, more: object = {}): Promise<string> {
  await createCollection(cluster, name, { dimension: 3, shards: 2, conflicts: { strategy: 'lww' }, ...more });
  return name;
}

const account = (id: string, balance: number) => ({ id, embedding: [1, 2, 3], metadata: { balance } });
const openAccounts = (name: string, ...ids: string[]) =>
  client.vectors.upsert(
    name,
    ids.map((id) => account(id, 0)),
    { consistency: 'all' },
  );

async function add(transaction: Transaction, name: string, id: string, amount: number): Promise<void> {
  const { metadata } = (await transaction.getForUpdate(name, id))!;
  await transaction.patch(name, id, {
    metadata: { balance: (metadata as { balance: number }).balance + amount },
  });
}
const deposit = (name: string, id: string, amount: number) =>
  client.transaction((transaction) => add(transaction, name, id, amount), patient);

async function balances(name: string): Promise<unknown[]> {
  await convergedServers(cluster.servers, name);
  const rows = await query<{ one: number }>(
    n1(),
    `select metadata -> 'balance' as one from ${name} order by id`,
  );
  return rows.map(({ one }) => one);
}

/** Waits until one of these nodes runs the transactions on the collections that every node holds. */
const isRunBy = (...places: number[]) =>
  eventually(`the lease is open on one of ${places.join()}`, async () => {
    const sql = `select from pgquorum.shard_writer o join pgquorum.lease l using (resource, epoch)
      where o.collection = 'transactions.shared' and o.started = pg_postmaster_start_time()`;
    return (await Promise.all(places.map((at) => query(cluster.servers[at]!, sql)))).flat().length > 0;
  });

/** Stops n1, and starts it again when another node has the lease and `meanwhile` is done. */
async function withoutN1(how: 'stop' | 'kill9', meanwhile?: () => Promise<unknown>): Promise<void> {
  await n1()[how]();
  try {
    await isRunBy(1, 2);
    await meanwhile?.();
  } finally {
    await n1().start();
  }
  await isWhole(cluster);
}

test('transactions that only write need no lease, and the first locking read may follow a write', async () => {
  const name = await create('first');
  await client.transaction((transaction) => transaction.upsert(name, [account('a', 1)]), patient);
  expect(await query(n1(), 'select resource from pgquorum.lease')).toEqual([]);
  let runs = 0;
  await client.transaction(async (transaction) => {
    runs += 1;
    await transaction.upsert(name, [account('b', 5)]);
    await add(transaction, name, 'a', 1);
  }, patient);
  expect([runs, await balances(name)]).toEqual([1, [2, 5]]);
});

test('a node that returns runs no locking read before those on the other node have ended', async () => {
  const name = await create('failback');
  await openAccounts(name, 'a', 'b');
  await deposit(name, 'a', 1);
  const locked = Promise.withResolvers<void>();
  const mayEnd = Promise.withResolvers<void>();
  let first!: Promise<void>;
  await withoutN1('stop', () => {
    first = client.transaction(async (transaction) => {
      await add(transaction, name, 'a', 100);
      locked.resolve();
      await mayEnd.promise;
    }, patient);
    return Promise.race([first, locked.promise]);
  });
  const writer = await opened(cluster, [1, 2]);
  const moving = moveTo(cluster, 0);
  try {
    await eventually('the hand-over has closed the gate, and has opened it again', async () => {
      const sql = `select from pgquorum.transaction_gate where closed_until = '-infinity'`;
      return (await cluster.query(writer, sql)).length > 0;
    });
    // Until the open transaction ends, the others run on the same node, where they see its locks.
    let nodes: readonly string[] = [];
    await clients[1]!.transaction((transaction) => transaction.upsert(name, [account('b', 7)]), {
      ...patient,
      onCommit: (answer) => void (nodes = answer.nodes),
    });
    expect(nodes[0]).toBe(cluster.nodes[writer]!.name);
    const second = clients[1]!.transaction((transaction) => add(transaction, name, 'a', 10), {
      ...patient,
      retryForMs: 0,
    });
    await expect(second).rejects.toMatchObject({
      code: 'transaction_aborted',
      body: { reason: 'lock_timeout' },
    });
  } finally {
    mayEnd.resolve();
  }
  await Promise.all([first, moving]);
  await isRunBy(0);
  await deposit(name, 'a', 10);
  expect(await balances(name)).toEqual([111, 7]);
});

test('an unfinished part of a node that is up stops no transaction that only writes on another replica', async () => {
  const check = (isOnlyWriter: boolean, origin: string) =>
    withUserSession(n1(), (session) =>
      session.query(`begin;
        insert into pgquorum.transaction_part select gen_random_uuid(), name, 'busy', ${origin}, '{0}', '{}', false
          from pgquorum.topology_node where name = 'n2';
        select pgquorum.check_settled('busy', '{0}', ${isOnlyWriter}); rollback`),
    );
  await check(false, 'number');
  await expect(check(true, 'number')).rejects.toThrow('may still lack');
  await expect(check(false, 'number - 1')).rejects.toThrow('may still lack');
});

describe('if the node fails with a commit that no other node has', () => {
  /** Stops the change log of n1, and writes the row `a` there with a timestamp later than that of all other writes. */
  async function writeUnseen(name: string): Promise<void> {
    await moveTo(cluster, 0);
    await deposit(name, 'a', 1);
    await isRunBy(0);
    await balances(name);
    for (const node of cluster.servers.slice(1)) await stopLog(n1(), node);
    await withUserSession(n1(), (session) =>
      session.query(`set pgquorum.least_hlc = ${BigInt(Date.now() + 30_000) << 16n};
        update ${name} set metadata = metadata where id = 'a'`),
    );
  }

  /** Commits a transaction on n1 alone. Returns its id. */
  async function commitUnseen(name: string, ...ids: string[]): Promise<string> {
    await writeUnseen(name);
    let id = '';
    const committing = client.transaction(async (transaction) => {
      id = transaction.id;
      for (const key of ids) await add(transaction, name, key, 100);
    }, patient);
    void committing.catch(() => undefined); // the test repeats the commit
    const sql = `select from ${name} where id = 'b' and metadata -> 'balance' = '100'`;
    await eventually('n1 has committed', async () => (await query(n1(), sql)).length === 1);
    return id;
  }
  const repeatCommit = (id: string) =>
    eventually(
      'the outcome is known',
      async () => (await client.transactions.commit(id, patient)).consistency,
    );

  test('the next node gets it whole from the Raft log', async () => {
    const name = await create('decided');
    await openAccounts(name, 'a', 'b');
    const id = await commitUnseen(name, 'a', 'b');
    await withoutN1('kill9', () => deposit(name, 'a', 10));
    expect([await repeatCommit(id), await balances(name)]).toEqual(['quorum', [111, 100]]);
  });

  test('and it is not in the Raft log, it loses against the next node despite its later timestamp', async () => {
    const name = await create('late');
    await openAccounts(name, 'a');
    await writeUnseen(name);
    await withoutN1('kill9', () => deposit(name, 'a', 10));
    expect(await balances(name)).toEqual([11]);
  });
});

test('a commit at ONE in a leased collection cannot be raised to QUORUM by repeating it', async () => {
  const name = await create('raised', { writes: 'leased' });
  const atOne = { ...patient, consistency: 'one' } as const;
  let id = '';
  await client.transaction((transaction) => {
    id = transaction.id;
    return transaction.upsert(name, [account('a', 1)]);
  }, atOne);
  await expect(client.transactions.commit(id, patient)).rejects.toMatchObject({
    code: 'not_supported',
    body: { committed: true, detail: expect.stringContaining('at consistency=one') },
  });
  expect(await client.transactions.commit(id, atOne)).toMatchObject({ consistency: 'one' });
});
