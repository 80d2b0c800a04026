/**
 * Transactions on three servers that lack something, or fail: prepared transactions, connections, the network. Each
 * shard of `parts` is on one node. The tests build on each other.
 */
import { randomUUID } from 'node:crypto';
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { inspectNodes, preflight } from '#core/membership/preflight/preflight.pg.ts';
import { preflightReport } from '#core/membership/preflight/preflight.ts';
import { shardOf } from '#core/model/placement/partitioning.ts';
import { FaultProxy } from '#local-cluster/fault-proxy.ts';
import { loadSettings } from '#testing/settings.ts';
import { testDefinition } from '#testing/definition.ts';
import { eventually } from '#testing/wait.ts';
import { needsOf } from '../../../apps/cli/src/direct/doctor.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { PoolingProxy } from '../../membership/preflight/pooling-proxy.ts';
import { abortedFor, lock, me, openRelayed, sessionsSql, upsert, type Relayed } from './relayed.ts';

let cluster: Cluster;
let other: Relayed;

const settings = () => loadSettings(cluster.env());
const sql = (place: number, text: string, values?: unknown[]) => cluster.query(place, text, values);
const doctor = async (check: string) =>
  (await preflight({ nodes: settings().nodes!, ...needsOf(settings()) })).findings.filter(
    (finding) => finding.check === check,
  );

const atQuorum = { ...me, consistency: 'quorum' } as const;
const lockAndWrite = (id: string) => [lock('docs', id), upsert('docs', [id])];

let keys = 0;
function keyOn(place: number): string {
  for (;;) if (shardOf(`k${++keys}`, testDefinition) % 3 === place) return `k${keys}`;
}

beforeAll(async () => {
  cluster = await startCluster({ servers: { settings: { max_prepared_transactions: '0' } } });
  const body = { dimension: 3, conflicts: { strategy: 'crdt', crdt: { views: 'pn-counter' } } };
  expect((await cluster.gateway.send('PUT', '/v1/collections/docs', { body })).status).toBe(201);
  other = await openRelayed(cluster.nodes, cluster.name);
});
afterAll(async () => {
  for (const resource of [other, cluster]) await resource?.[Symbol.asyncDispose]();
});

/**
 * A gateway that reaches the nodes through proxies. The proxies hide from the servers that the gateway has closed a
 * silent connection.
 */
async function behindProxies() {
  const proxies = await Promise.all(cluster.servers.map(({ url }) => FaultProxy.beforeUrl(url)));
  for (const proxy of proxies) proxy.hidesClose = true;
  const urls = cluster.servers.map(({ name, zone, url }, at) => ({
    name,
    zone,
    url: proxies[at]!.through(url),
  }));
  const opened = await openRelayed(urls, cluster.name);
  return {
    ...opened,
    proxies,
    [Symbol.asyncDispose]: async () => {
      for (const proxy of proxies) await proxy[Symbol.asyncDispose]();
      await opened[Symbol.asyncDispose]();
    },
  };
}

const listensEverywhere = ({ coordinator }: Relayed) =>
  eventually('the gateway listens on all nodes', async () => {
    const sessions = await Promise.all([0, 1, 2].map((place) => sql(place, sessionsSql)));
    return sessions.every((nodeSessions) =>
      nodeSessions.some(({ name }) => name === `pgquorum relay ${coordinator.owner}`),
    );
  });

async function expectNoTrace(collection: string, ids: string[]): Promise<void> {
  const traces = await cluster.everywhere(
    `select id from ${collection} where id = any ($1)
     union all select gid from pg_prepared_xacts where gid like 'pgquorum:%'`,
    [ids],
  );
  expect(traces).toEqual([[], [], []]);
  // A lock that is left would make this time out.
  await other.relay.run(
    ids.map((id) => lock(collection, id)),
    atQuorum,
  );
}

describe('without prepared transactions', () => {
  test('doctor advises them, and warns when a collection is held in parts', async () => {
    const severities = async () =>
      (await doctor('max_prepared_transactions')).map(({ severity }) => severity);
    expect(await severities()).toEqual(['advice', 'advice', 'advice']);
    await cluster.create('parts', { replicationFactor: 1 });
    expect(await severities()).toEqual(['warning', 'warning', 'warning']);
  });

  test('one phase works, and two phases are refused before anything is written', async () => {
    const a = keyOn(1);
    const b = keyOn(2);
    const committed = await other.relay.run([lock('parts', b), upsert('parts', [keyOn(1), keyOn(1)])], me);
    expect(committed.nodes).toEqual(['n2']);
    // A sequence records whether an insert was attempted, because it keeps its value after a rollback.
    await sql(
      2,
      `create sequence tried; create function count_try() returns trigger language plpgsql as
         $$ begin perform nextval('public.tried'); return new; end $$;
       create trigger count_try before insert on parts for each row execute function count_try()`,
    );
    const refused = {
      code: 'preflight_failed',
      detail: expect.stringContaining('0 on n2, n3'),
    };
    await expect(other.relay.run([upsert('parts', [a, b])], me)).rejects.toMatchObject(refused);
    const { id } = await other.relay.begin(me);
    await other.relay.execute(id, upsert('parts', [a]), me);
    await expect(other.relay.execute(id, upsert('parts', [b]), me)).rejects.toMatchObject(refused);
    await expect(other.relay.commit(id, me)).rejects.toMatchObject(abortedFor('ended'));
    expect(await sql(1, 'select from parts where id = $1', [a])).toEqual([]);
    expect(await sql(2, 'select is_called from tried')).toEqual([{ is_called: false }]);
  });

  test('a write with a locking read is refused, unless the transaction begins at ONE', async () => {
    const refused = {
      code: 'preflight_failed',
      detail: expect.stringMatching(/is 0 on n\d;.*pgquorum doctor/),
    };
    await eventually('a node has the lease', () => other.relay.run([lock('docs', 'locked')], atQuorum));
    await expect(other.relay.run(lockAndWrite('locked'), atQuorum)).rejects.toMatchObject(refused);
    const atOne = { ...me, consistency: 'one' } as const;
    const { id } = await other.relay.begin(atQuorum);
    for (const operation of lockAndWrite('locked')) await other.relay.execute(id, operation, me);
    await expect(other.relay.commit(id, atOne)).rejects.toMatchObject(refused);
    await expectNoTrace('docs', ['locked']);
    await other.relay.run(lockAndWrite('locked'), atOne);
  });

  test('the statement of doctor allows them, once all writing nodes have it', async () => {
    const all = [upsert('parts', [keyOn(0), keyOn(1), keyOn(2)])];
    const findings = await doctor('max_prepared_transactions');
    for (const [place, server] of cluster.servers.entries()) {
      const unable = ['n1', 'n2', 'n3'].slice(place).join(', ');
      await expect(other.relay.run(all, me)).rejects.toThrow(`is 0 on ${unable};`);
      await cluster.asSuper(place, findings.find(({ node }) => node === server.name)!.fix!.statements[0]!);
      await server.restart();
    }
    expect(await doctor('max_prepared_transactions')).toEqual([]);
    expect(await other.relay.run(all, me)).toMatchObject({ nodes: ['n1', 'n2', 'n3'] });
  });
});

test.each([
  ['NOTIFY', 'notify changed'],
  ['a temporary table', 'create temp table if not exists scratch () on commit drop'],
])('two phases are refused while a trigger uses %s, and doctor names the trigger', async (key, statement) => {
  await cluster.everywhere(
    `create function hinder() returns trigger language plpgsql as $$ begin ${statement}; return null; end $$;
     create trigger hinder after insert on docs execute function hinder()`,
  );
  await sql(1, 'create trigger hinder after insert on parts execute function hinder()');
  const ids = [keyOn(0), keyOn(1)];
  try {
    const refused = {
      code: 'not_supported',
      detail: expect.stringMatching(/node n\d cannot prepare.*remove NOTIFY/),
    };
    await eventually('a node has the lease', () => other.relay.run([lock('docs', key)], atQuorum));
    await expect(other.relay.run(lockAndWrite(key), atQuorum)).rejects.toMatchObject(refused);
    await expectNoTrace('docs', [key]);
    await expect(other.relay.run([upsert('parts', ids)], me)).rejects.toMatchObject(refused);
    await expectNoTrace('parts', ids);
    expect((await doctor('unpreparable_trigger')).map(({ node }) => node)).toEqual(['n1', 'n2', 'n2', 'n3']);
  } finally {
    await cluster.everywhere('drop function hinder cascade');
  }
  await other.relay.run([...lockAndWrite(key), upsert('parts', ids)], atQuorum);
});

describe('a server that is full', () => {
  const lacking = (what: string) => ({ ...abortedFor('node'), detail: expect.stringContaining(what) });

  test('has no room to prepare: the other parts are rolled back, and one phase works', async () => {
    const names = Array.from({ length: 64 }, (_, at) => `'user ${at}'`);
    const both = upsert('parts', [keyOn(0), keyOn(1)]);
    for (const name of names) await sql(1, `begin; prepare transaction ${name}`);
    try {
      const { id } = await other.relay.begin(me);
      await other.relay.execute(id, both, me);
      await expect(other.relay.commit(id, me)).rejects.toMatchObject(
        lacking('n2 has no room for another prepared transaction (max_prepared_transactions)'),
      );
      expect(await sql(0, 'select from pg_prepared_xacts')).toEqual([]);
      await other.relay.run([upsert('parts', [keyOn(1)])], me);
    } finally {
      for (const name of names) await sql(1, `rollback prepared ${name}`);
    }
    await other.relay.run([both], me);
  });

  test('has no free connection: transactions that have one go on, and the node counts as up', async () => {
    await using fresh = await openRelayed(cluster.nodes, cluster.name);
    const first = await fresh.relay.begin(me);
    const second = await fresh.relay.begin(me);
    await fresh.relay.execute(first.id, upsert('parts', [keyOn(1)]), me);
    await fresh.relay.execute(second.id, upsert('parts', [keyOn(0)]), me);
    await cluster.asSuper(1, 'alter role pgquorum connection limit 1');
    try {
      await expect(fresh.relay.execute(second.id, upsert('parts', [keyOn(1)]), me)).rejects.toMatchObject(
        lacking('no free connection'),
      );
      expect(fresh.nodes.byName('n2')!.isUp).toBe(true);
      await fresh.relay.execute(first.id, upsert('parts', [keyOn(1)]), me);
    } finally {
      await cluster.asSuper(1, 'alter role pgquorum connection limit -1');
    }
    await fresh.relay.commit(first.id, me);
  });
});

describe('requests that are passed on', () => {
  test('an operation whose answer is lost runs once', async () => {
    await using owner = await behindProxies();
    const key = keyOn(0);
    await other.relay.run([upsert('docs', [key])], me);
    const { id } = await owner.relay.begin(me);
    await listensEverywhere(owner);
    await listensEverywhere(other);
    let answers = 0;
    for (const { toServer } of owner.proxies)
      toServer.swallowFrom = (piece) => piece.includes('"kind":"answer"') && ++answers === 1;
    await other.relay.execute(
      id,
      { op: 'patch', collection: 'docs', id: key, crdt: { views: { increment: 1 } } },
      me,
    );
    expect(answers).toBeGreaterThan(1);
    expect((await owner.relay.execute(id, lock('docs', key), me)).vectors).toMatchObject([
      { crdt: { views: 1 } },
    ]);
    await owner.relay.commit(id, me);
  });

  test('the transaction of a frozen owner is aborted for good', async () => {
    await using owner = await behindProxies();
    await using hasty = await openRelayed(cluster.nodes, cluster.name, 50);
    const key = keyOn(0);
    const { id } = await owner.relay.begin(me);
    await owner.relay.execute(id, upsert('parts', [key]), me);
    // Relayed requests no longer reach the owning gateway. It keeps its sessions and the open transaction.
    for (const { toClient } of owner.proxies)
      toClient.swallowFrom = (piece) => piece.includes('"kind":"request"');
    await expect(hasty.relay.commit(id, me)).rejects.toMatchObject(abortedFor('ended'));
    expect(owner.coordinator.isOpen(id)).toBe(true);
    await expect(owner.relay.commit(id, me)).rejects.toMatchObject({ code: 'transaction_aborted' });
    expect(await sql(0, 'select from parts where id = $1', [key])).toEqual([]);
  });

  test('behind a pooler, a gateway begins transactions, but says why it cannot pass requests on', async () => {
    await using behind = await openRelayed(cluster.nodes, cluster.name);
    const poolers = await Promise.all(cluster.servers.map(({ url }) => PoolingProxy.start(url)));
    try {
      // Only the relay uses the new addresses. The existing pools stay direct, because this pooler could not serve
      // their prepared statements.
      for (const [at, node] of behind.nodes.all.entries())
        Object.assign(node.address, { url: poolers[at]!.url });
      const { id } = await other.relay.begin(me);
      await expect(behind.relay.commit(id, me)).rejects.toMatchObject({
        code: 'replicas_unavailable',
        detail: expect.stringContaining('pooler in transaction mode'),
      });
      await other.relay.commit(id, me);
      await behind.relay.commit((await behind.relay.begin(me)).id, me);
    } finally {
      for (const pooler of poolers) await pooler[Symbol.asyncDispose]();
    }
  });

  test('a request that waits outlives the nodes that carry it', async () => {
    await using owner = await openRelayed(cluster.nodes, cluster.name, 200);
    const key = keyOn(2);
    const holder = await owner.relay.begin(me);
    const waiter = await owner.relay.begin(me);
    await listensEverywhere(owner);
    await owner.relay.execute(holder.id, upsert('parts', [key]), me);
    const waiting = other.relay.execute(waiter.id, upsert('parts', [key]), me);
    await eventually('it waits', async () =>
      (await sql(2, sessionsSql)).some(({ waits }) => waits === 'Lock'),
    );
    await cluster.asSuper(
      2,
      `select pg_terminate_backend(pid) from pg_stat_activity where application_name ~ '^pgquorum relay'`,
    );
    for (const server of cluster.servers.slice(0, 2)) await server.kill9();
    try {
      await owner.relay.rollback(holder.id, { ...me, onlyOpen: true });
      expect(await waiting).toMatchObject({ count: 1 });
      expect(await other.relay.commit(waiter.id, me)).toMatchObject({ nodes: ['n3'] });
    } finally {
      for (const server of cluster.servers.slice(0, 2)) await server.start();
    }
  });
});

test('a server ends the transaction of a frozen gateway when its time is over', async () => {
  await using owner = await behindProxies();
  // Only a session itself can see its setting. So a trigger copies it to a sequence, which is visible before the
  // commit.
  await sql(
    2,
    `create or replace function count_try() returns trigger language plpgsql as $$ begin
       perform setval('public.tried', greatest(1, s.setting::bigint)) from pg_settings s
         where s.name = 'idle_in_transaction_session_timeout';
       return new; end $$`,
  );
  const write = async (id: string): Promise<number> => {
    await owner.relay.execute(id, upsert('parts', [keyOn(2)]), me);
    return Number((await sql(2, 'select last_value from tried'))[0]!['last_value']);
  };
  const { id } = await owner.relay.begin(me);
  const firstMs = await write(id);
  expect(firstMs).toBeLessThanOrEqual(me.timeoutMs + 1000);
  await eventually('a later statement has a shorter limit', async () => (await write(id)) < firstMs, {
    everyMs: 300,
  });
  await owner.relay.rollback(id, me);

  const key = keyOn(2);
  await eventually('a short transaction has a lock', async () => {
    const short = await owner.relay.begin({ ...me, timeoutMs: 1000 });
    await owner.relay.execute(short.id, upsert('parts', [key]), me).catch(() => undefined); // may time out
    return owner.coordinator.isOpen(short.id);
  });
  for (const proxy of owner.proxies) proxy.blackHole();
  await sql(2, `set lock_timeout = '50s'; insert into parts (id) values ('${key}')`);
});

test('an idle gateway gives its connections back, and no message stays', async () => {
  await using idle = await openRelayed(cluster.nodes, cluster.name, 20);
  await other[Symbol.asyncDispose]();
  other = undefined as never;
  const { id } = await idle.relay.begin(me);
  await idle.relay.execute(id, upsert('parts', [keyOn(0)]), me);
  for (const place of [0, 1, 2]) {
    // Simulates a message that a dead gateway has left behind.
    await sql(
      place,
      `insert into pgquorum.gateway_message (receiver, body, expires_at) values ('dead', '', now())`,
    );
    await sql(place, 'update pgquorum.gateway_message set expires_at = now()');
  }
  for (const place of [0, 1, 2])
    await eventually(
      'no message',
      async () => (await sql(place, 'select from pgquorum.gateway_message')).length === 0,
    );
  await idle.relay.commit(id, me);
  for (const place of [0, 1, 2])
    await eventually('no session', async () => (await sql(place, sessionsSql)).length === 0);
});

test('doctor names a transaction in doubt', async () => {
  await cluster.replicator.stop();
  const id = randomUUID();
  await sql(1, `begin; prepare transaction 'pgquorum:${id}:n2'`);
  const needs = needsOf(settings());
  const inspections = await inspectNodes({ nodes: settings().nodes!, ...needs });
  const aged = inspections.map((inspection) => {
    if (!inspection.reached) return inspection;
    const inDoubt = inspection.facts.inDoubt.map((fact) => ({ ...fact, seconds: fact.seconds + 60 }));
    return { ...inspection, facts: { ...inspection.facts, inDoubt } };
  });
  expect(preflightReport(aged, needs).findings).toContainEqual(
    expect.objectContaining({
      node: 'n2',
      check: 'transaction_in_doubt',
      seen: expect.stringMatching(new RegExp(`${id}.*undecided`)),
      why: expect.stringContaining('Start the replicator'),
    }),
  );
});
