/**
 * One node has a wrong clock. A write that has seen another write must still never lose to it. The wrong
 * clock must also be reported.
 */
import { afterAll, beforeAll, describe, expect, jest, test } from '@jest/globals';
import { FakeClock, findFakeClock } from '#testing/fake-clock.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import type { Env } from '../harness/program.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';
import type { Health } from '#core/health/problems/problem.ts';
import { followAdvice } from '../health/health-fixture.ts';

const found = findFakeClock();
const missing = 'missing' in found ? found.missing : undefined;
if (missing !== undefined) process.stderr.write(`skipped: a node with a wrong clock (${missing})\n`);

/** The index of the node with the wrong clock. */
const wrong = 2;
const places = [0, 1, wrong];
const hour = 3600;
const day = 86_400;

interface NodeItem {
  id: string;
  status: string;
  clockOffsetMs: number | null;
  problem: string | null;
}

(missing === undefined ? describe : describe.skip)('a node whose clock is wrong', () => {
  let clock: FakeClock;
  let cluster: Cluster;
  let gateway: TestGateway;

  beforeAll(async () => {
    if ('missing' in found) throw new Error(found.missing);
    clock = new FakeClock(found.library);
    cluster = await startCluster({
      servers: { environment: (place): Env => (place === wrong ? clock.environment : {}) },
      collections: ['docs'],
      replicatorEnv: { PGQUORUM_HEARTBEAT_INTERVAL_MS: '200' },
    });
    ({ gateway } = cluster);
  });

  afterAll(async () => {
    await cluster[Symbol.asyncDispose]();
    clock[Symbol.dispose]();
  });

  const nodes = async () =>
    ((await gateway.send('GET', '/v1/cluster/nodes')).body as { items: NodeItem[] }).items;
  const textOf = async (place: number, id: string) =>
    (
      await cluster.query<{ text: string }>(
        place,
        `select metadata ->> 'text' as text from docs where id = $1`,
        [id],
      )
    )[0]?.text;
  const hlcOf = async (place: number, id: string) =>
    BigInt(
      (
        await cluster.query<{ hlc: string }>(
          place,
          'select hlc::text as hlc from pgquorum.version_docs where id = $1',
          [id],
        )
      )[0]!.hlc,
    );
  const put = (place: number, id: string, text: string) =>
    cluster.query(
      place,
      `insert into docs (id, embedding, metadata) values ($1, '[1,2,3]', jsonb_build_object('text', $2::text))
       on conflict (id) do update set metadata = excluded.metadata`,
      [id, text],
    );
  const offsetIs = (seconds: number) =>
    eventually(
      `n3 is seen ${seconds} s ahead`,
      async () => Math.abs(((await nodes())[wrong]!.clockOffsetMs ?? NaN) - seconds * 1000) < 400,
    );
  /** Waits until a text that was written on one node can be read on another. */
  const seen = (place: number, id: string, text: string) =>
    eventually(`${text} is at n${place + 1}`, async () => (await textOf(place, id)) === text);

  /** Writes a key on one node after the other. Each write has seen the previous one. `between` may set the clock. */
  async function chain(id: string, steps: number, between: (step: number) => void): Promise<string> {
    let last = '';
    let hlc = -1n;
    for (let step = 0; step < steps; step++) {
      // This order has every pair of nodes in both directions, and one node twice in a row.
      const place = places[[0, 2, 1, 2, 2, 0, 1, 0][step % 8]!]!;
      if (last !== '') await seen(place, id, last);
      between(step);
      await put(place, id, (last = `${id} ${step}`));
      const next = await hlcOf(place, id);
      expect(next > hlc).toBe(true);
      hlc = next;
    }
    for (const place of places) await seen(place, id, last);
    return last;
  }

  async function agree(): Promise<void> {
    // A loser may still be on its way when all nodes have the winner.
    await eventually('all nodes have the same states', async () => {
      const [first, ...others] = await cluster.states('docs');
      for (const other of others) expect(other).toEqual(first);
      return true;
    });
  }
  const records = async (id: string) =>
    cluster.query(0, 'select from pgquorum.conflict where key = $1', [id]);

  test('a session of pgquorum that waits in SQL does not sleep on when the clock is set back', async () => {
    await using waiter = await cluster.session(wrong, { application_name: 'pgquorum waiter' });
    const sleepSql = `select from pg_stat_activity
      where application_name = 'pgquorum waiter' and wait_event = 'PgSleep'`;
    const ended = waiter.query('select pg_sleep(600)').catch((cause: unknown) => cause);
    await eventually('the session sleeps', async () => (await cluster.query(wrong, sleepSql)).length > 0);
    clock.set(-day);
    await eventually('the sleep has ended', async () => (await cluster.query(wrong, sleepSql)).length === 0);
    expect(await ended).toMatchObject({ code: '57P01' });
    clock.set(0);
    await offsetIs(0);
  });

  test.each([
    ['an hour ahead', hour],
    ['a day behind', -day],
  ])(
    '%s: the last of a chain of writes stands on all nodes, and the clock is reported',
    async (name, offset) => {
      clock.set(offset);
      await offsetIs(offset);
      expect(await nodes()).toMatchObject([
        { id: 'n1', status: 'alive', problem: null },
        { id: 'n2', status: 'alive', problem: null },
        { id: 'n3', status: 'degraded', problem: 'clock_drift' },
      ]);
      for (const near of (await nodes()).slice(0, 2)) expect(Math.abs(near.clockOffsetMs!)).toBeLessThan(400);
      const metrics = (await gateway.send('GET', '/metrics')).body as string;
      const shown = Number(/^pgquorum_clock_offset_ms\{.*node="n3".*\} (\S+)$/m.exec(metrics)?.[1]);
      expect(Math.abs(shown - offset * 1000)).toBeLessThan(400);
      const problem = expect.stringMatching(
        `^clock_drift: the clock of node n3 .* ${offset > 0 ? 'ahead of' : 'behind'} the median`,
      );
      // Replication continues.
      await eventually('nothing but the clock is wrong', async () => {
        const { problems } = (await gateway.send('GET', '/v1/cluster/health')).body as Health;
        return problems.length === 1;
      });
      expect((await gateway.send('GET', '/v1/cluster/health')).body).toMatchObject({
        status: 'degraded',
        healthyNodes: 2,
        problems: [{ code: 'clock_drift', node: 'n3', what: problem, cause: 'clock' }],
      });
      expect((await gateway.send('GET', '/readyz')).status).toBe(200);

      const ids = [1, 2, 3, 4].map((number) => `${name} ${number}`);
      await Promise.all(ids.map((id) => chain(id, 8, () => undefined)));
      for (const id of ids) expect(await records(id)).toEqual([]);
      await agree();
    },
  );

  test('clock steps between writes: no hlc goes back, and a write never loses to one that it has seen', async () => {
    clock.set(hour);
    const steps = [-hour, hour, -day, day, 0, -1, 1, 0];
    const ids = [1, 2, 3].map((number) => `step ${number}`);
    await Promise.all(ids.map((id) => chain(id, 16, (step) => clock.set(steps[step % steps.length]!))));
    for (const id of ids) expect(await records(id)).toEqual([]);
    await agree();
  });

  test('concurrent writes: a clock that is behind loses, and wins as soon as it has seen', async () => {
    clock.set(-day);
    await offsetIs(-day);
    // All rows are written before one of them is committed, so no write has seen another.
    const writers = await Promise.all(places.map((place) => cluster.session(place)));
    for (const [place, writer] of writers.entries()) {
      await writer.query('begin');
      await writer.query(
        `insert into docs (id, embedding, metadata) values ('race', '[1,2,3]', jsonb_build_object('text', $1::text))`,
        [`race ${place}`],
      );
    }
    for (const writer of writers) await writer.query('commit');
    const races = async () => Promise.all(places.map((place) => textOf(place, 'race')));
    await eventually('the nodes agree', async () => new Set(await races()).size === 1);
    expect(await races()).not.toContain('race 2');
    await put(wrong, 'race', 'after');
    await eventually('the write that has seen the others stands', async () =>
      (await races()).every((text) => text === 'after'),
    );
    await agree();
  });

  test('a stuck edge shows its lag even if the clock of its origin was ahead and is corrected', async () => {
    clock.set(hour);
    await offsetIs(hour);
    const lagMs = async () => {
      const { edges } = (await gateway.send('GET', '/v1/replication/lag')).body as {
        edges: { from: string; to: string; ms: number | null }[];
      };
      return edges.find(({ from, to }) => from === 'n3' && to === 'n1')!.ms ?? NaN;
    };
    // The last change that the edge has applied may be from before the clock was set. So send a new change.
    await put(wrong, 'ahead', 'ahead');
    await seen(0, 'ahead', 'ahead');
    await eventually('nothing lags', async () => (await lagMs()) < 500);
    const user = await cluster.session(0);
    await user.query('begin; lock table pgquorum.progress in exclusive mode');
    try {
      clock.set(0);
      await eventually('the lag shows', async () => (await lagMs()) > 1000);
      expect(await lagMs()).toBeLessThan(60_000);
    } finally {
      await user.query('rollback');
    }
    await eventually('it is gone', async () => (await lagMs()) < 500);
  });

  test('a clock that is set right again is no problem any more', async () => {
    clock.set(hour);
    await followAdvice(gateway, { code: 'clock_drift', node: 'n3' }, ({ says }) => {
      says(/synchronize the clock of its server/);
      clock.set(0);
    });
    await offsetIs(0);
    // Until the node writes its next heartbeat, its last heartbeat seems to be a day old.
    await eventually('all are alive', async () =>
      (await nodes()).every(({ status, problem }) => status === 'alive' && problem === null),
    );
  });
});

test('a replicator whose clock is set back goes on to say how far it is', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  cluster.edges.start(0, 1);
  const isApplied = async (id: string): Promise<boolean> =>
    (await cluster.query(1, 'select from docs where id = $1', [id])).length > 0;
  await cluster.query(0, `insert into docs (id) values ('before')`);
  await eventually('the edge works', () => isApplied('before'));
  const right = Date.now;
  const clock = jest.spyOn(Date, 'now').mockImplementation(() => right() - hour * 1000);
  try {
    const [now] = await cluster.query<{ at: string }>(0, 'select clock_timestamp()::text as at');
    await cluster.query(0, 'update pgquorum.heartbeat set at = clock_timestamp()');
    await eventually('it is past the heartbeat', async () => {
      const found = await cluster.query<{ past: boolean }>(
        1,
        `select bool_and(coalesce(commit_time >= $1, false)) as past from pgquorum.progress`,
        [now!.at],
      );
      return found[0]!.past;
    });
  } finally {
    clock.mockRestore();
  }
});

test('sessions that apply changes are exchanged now and then, with all that their server keeps for them', async () => {
  await using cluster = await startCluster({ count: 2, collections: ['docs'], started: 'nodes' });
  cluster.edges.start(0, 1);
  const write = async (id: string): Promise<void> => {
    await cluster.query(0, 'insert into docs (id) values ($1)', [id]);
    await eventually('it is applied', async () => {
      return (await cluster.query(1, 'select from docs where id = $1', [id])).length > 0;
    });
  };
  const sessions = async (): Promise<number[]> => {
    const found = await cluster.query<{ pid: number }>(
      1,
      `select distinct l.pid from pg_stat_activity l where l.datname = current_database()
        and l.application_name ~ 'pgquorum (edge|apply|lane)' order by 1`,
    );
    return found.map(({ pid }) => pid);
  };
  await write('a');
  const before = await sessions();
  expect(before.length).toBeGreaterThan(0);
  const right = performance.now.bind(performance);
  const clock = jest.spyOn(performance, 'now').mockImplementation(() => right() + hour * 1000);
  try {
    await write('b');
    await write('c');
    expect((await sessions()).filter((pid) => !before.includes(pid)).length).toBeGreaterThan(0);
  } finally {
    clock.mockRestore();
  }
});
