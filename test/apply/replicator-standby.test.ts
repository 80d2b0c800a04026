/**
 * Two replicators serve the same nodes. One works, and the other takes over when the first one ends, dies or freezes.
 * With Kafka there are two parts: the feed of the topic and the edge that reads it.
 */
import { availableParallelism, loadavg } from 'node:os';
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { changeLogs, type LogName } from '#testing/change-logs.ts';
import { freePorts } from '#local-cluster/ports.ts';
import { nodeLockKeySql } from '#core/postgres/node-lock.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import type { Program } from '../harness/program.ts';

const logs = await changeLogs(['wal']);

interface Pair {
  readonly cluster: Cluster;
  readonly log: LogName;
  /** `first` works and `second` is the standby. */
  first: Program;
  second: Program;
  /** The metrics ports of both replicators. */
  readonly ports: readonly number[];
}

interface HeldLock {
  /** The index of the node on which the lock is held. */
  readonly place: number;
  readonly resource: string;
}

/** The locks that a replicator needs to copy a change from n1 to n2, in the order in which the change needs them. */
const locksOf = (log: LogName): readonly HeldLock[] => [
  ...(log === 'kafka' ? [{ place: 0, resource: 'feed' }] : []),
  { place: 1, resource: `edge ${log} 1` },
];

/** The backends that hold a lock or wait for it. */
const sessions = (cluster: Cluster, lock: HeldLock, granted: boolean): Promise<{ pid: number }[]> =>
  cluster.query<{ pid: number }>(
    lock.place,
    `select l.pid from pg_locks l join pg_stat_activity a on a.pid = l.pid where l.locktype = 'advisory'
      and a.datname = current_database()
       and ((l.classid::bigint << 32) | l.objid::bigint) = ${nodeLockKeySql('$1')} and l.granted = $2 order by l.pid`,
    [lock.resource, granted],
  );

/** The backends that hold the locks, in the order of locksOf. */
const holders = async ({ cluster, log }: Pick<Pair, 'cluster' | 'log'>): Promise<(number | undefined)[]> =>
  Promise.all(locksOf(log).map(async (lock) => (await sessions(cluster, lock, true))[0]?.pid));

const standsBy = async ({ cluster, log }: Pick<Pair, 'cluster' | 'log'>): Promise<void> => {
  for (const lock of locksOf(log))
    await eventually(`one is at work and another one waits for ${lock.resource}`, async () => {
      const [held, waiting] = await Promise.all([
        sessions(cluster, lock, true),
        sessions(cluster, lock, false),
      ]);
      return held.length === 1 && waiting.length === 1;
    });
};

async function startPair(cluster: Cluster, log: LogName): Promise<Pair> {
  const ports = await freePorts(2);
  const [first, second] = ports.map((port) =>
    cluster.program('replicator', { isChild: true, env: { PGQUORUM_METRICS_PORT: String(port) } }),
  ) as [Program, Program];
  await first.start();
  await arrives(cluster, 'before the standby');
  await second.start();
  await standsBy({ cluster, log });
  return { cluster, log, first, second, ports };
}

/** Starts the replicator that has ended. It becomes the standby. */
async function swap(pair: Pair): Promise<void> {
  Object.assign(pair, { first: pair.second, second: pair.first });
  await pair.second.start();
  await standsBy(pair);
}

/** Writes a row on n1 and returns how long it took to arrive on n2. */
async function arrives(cluster: Cluster, key: string): Promise<number> {
  const started = performance.now();
  await cluster.query(0, `insert into docs values ($1, '[1,2,3]')`, [key]);
  await eventually(
    `${key} is on the other node`,
    async () => (await cluster.query(1, 'select from docs where id = $1', [key])).length === 1,
    { ...longWait, everyMs: 50 },
  );
  return performance.now() - started;
}

/** Both replicators must be ready, also the standby. Container restarts and rolling updates depend on this probe. */
const bothReady = async ({ ports }: Pair): Promise<void> => {
  for (const port of ports)
    await eventually('it is ready', async () => {
      const answer = await fetch(`http://127.0.0.1:${port}/readyz`);
      expect(await answer.json()).toEqual({ status: 'ok', waiting: [], resyncs: [] });
      return answer.status === 200;
    });
};

/** Checks that no change was missed, skipped or treated as a conflict, and that no replicator lost its position. */
async function expectUnharmed(pair: Pair): Promise<void> {
  const { cluster } = pair;
  await eventually(
    'both nodes hold the same',
    async () => {
      const [first, other] = await cluster.states('docs');
      return JSON.stringify(first) === JSON.stringify(other);
    },
    { everyMs: 500 },
  );
  for (const place of [0, 1]) {
    expect(await cluster.query(place, 'select kind from pgquorum.conflict')).toEqual([]);
    expect(await cluster.query(place, `select body from pgquorum.event where type = 'resync'`)).toEqual([]);
  }
  for (const name of ['first', 'second'] as const) expect(pair[name].log).not.toContain('position_lost');
}

const takeoverGoalMs = { killed: 5000, stopped: 1000 };
/** The longest time that a takeover may need, even on an overloaded machine. */
const takeoverMsMax = 10_000;
const loadOfBusy = 2;

/**
 * Checks the duration of a takeover. The goals apply to a machine that only runs tests. If the machine is overloaded, a
 * missed goal is only printed.
 */
function expectQuick(log: LogName, when: string, ms: number, goalMs: number): void {
  const load = loadavg()[0]! / availableParallelism();
  const busy = load > loadOfBusy;
  if (busy && ms >= goalMs)
    process.stderr.write(
      `slow: taking over ${when} through ${log} took ${Math.round(ms)} ms, more than ${goalMs}, at a load of ` +
        `${load.toFixed(1)} a core\n`,
    );
  expect(ms).toBeLessThan(busy ? takeoverMsMax : goalMs);
}

describe.each(logs)('through %s', (log) => {
  let cluster: Cluster;
  let pair: Pair;
  beforeAll(async () => {
    cluster = await startCluster({ count: 2, collections: ['docs'], log, started: 'nodes' });
    pair = await startPair(cluster, log);
  });
  afterAll(() => cluster[Symbol.asyncDispose]());

  test('a standby takes over within 5 seconds after the other one was killed', async () => {
    const took = [Infinity, Infinity];
    // Test both directions; a restarted replicator becomes the standby. Other tests may slow down the machine, so each
    // direction has three attempts.
    const slow = () => Math.max(...took) >= takeoverGoalMs.killed;
    for (let round = 0; round < 6 && (round < 2 || slow()); round += 1) {
      await pair.first.kill();
      took[round % 2] = Math.min(took[round % 2]!, await arrives(cluster, `after kill ${round}`));
      await swap(pair);
    }
    expectQuick(log, 'after a kill', Math.max(...took), takeoverGoalMs.killed);
    await expectUnharmed(pair);
  });

  test('a standby takes over within a second after the other one was stopped', async () => {
    const took: number[] = [];
    // Other tests may slow down the machine, so there are three attempts.
    for (let round = 0; round < 3 && !took.some((ms) => ms < takeoverGoalMs.stopped); round += 1) {
      await pair.first.stop();
      took.push(await arrives(cluster, `after stop ${round}`));
      expect(pair.second.isAwake).toBe(true);
      await swap(pair);
    }
    expectQuick(log, 'after a stop', Math.min(...took), takeoverGoalMs.stopped);
    await expectUnharmed(pair);
  });

  test('a standby ends the sessions of one that froze, which stands by when it wakes and does no harm', async () => {
    const { first, second } = pair;
    await bothReady(pair);
    const logged = first.log.length;
    const frozen = await holders(pair);
    // The first replicator freezes while changes are applied but not yet confirmed, or sent but not yet committed.
    await cluster.query(0, `insert into docs select 'bulk ' || i, '[1,2,3]' from generate_series(1, 3000) i`);
    first.signal('SIGSTOP');
    await cluster.query(0, `update docs set metadata = '{"late":true}' where id like 'bulk 1%'`);
    await arrives(cluster, 'while it is frozen');
    const now = await holders(pair);
    for (const [at, pid] of frozen.entries()) expect(now[at]).not.toBe(pid);
    first.signal('SIGCONT');
    await standsBy(pair);
    expect(await holders(pair)).toEqual(now);
    await cluster.query(0, `delete from docs where id like 'bulk 2%'`);
    await arrives(cluster, 'after it woke');
    await expectUnharmed(pair);
    // The first loop that wakes up finds that the lock or its own connection is lost.
    expect(first.log.slice(logged)).toMatch(/lock_lost|connection error|terminat/);
    await second.kill();
    await arrives(cluster, 'by the one that had been frozen');
    await expectUnharmed(pair);
  });
});
