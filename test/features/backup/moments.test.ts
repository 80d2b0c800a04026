/**
 * All nodes write while a scheduled backup is made and its archive runs. A cluster that is restored to a random moment
 * must have exactly the transactions before that moment. The test reads the commits from its own replication slot, and
 * computes the expected rows, conflicts and counters from what the writers saw.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { expect, test } from '@jest/globals';
import type pg from 'pg';
import { archiveReach } from '#features/backup/archive/read.ts';
import { readManifest } from '#features/backup/format/backups.ts';
import { restore } from '#features/backup/restore/restore.pg.ts';
import { openTarget } from '#features/backup/targets/open.ts';
import { listeningLogger } from '#testing/logger.ts';
import { isLong, seedOr } from '#testing/variables.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { Prng } from '../../simulation/prng.ts';
import { nowMsSql } from './archiving.ts';
import { archiveEnv, moveShard, scheduleOn } from './scheduling.ts';
import { temporaryFolder } from './target-contract.ts';

const seed = seedOr();
const moments = isLong ? 10 : 5;
const places = [0, 1, 2];
const counters = ['c0', 'c1', 'c2', 'c3'];

/** A transaction adds a row to `ledger`, writes a row of `docs` that others write too, and increments a counter. */
interface Written {
  readonly id: string;
  readonly counter: string;
  /** The vector clock of the counter's row: the increments that the node had seen, including this one. */
  readonly seen: Readonly<Record<string, number>>;
  readonly version: {
    readonly key: string;
    readonly hlc: string;
    readonly origin: number;
    readonly counter: number;
    readonly clock: Readonly<Record<string, number>>;
    readonly deleted: boolean;
  };
}

const upsertSql = `insert into docs values ($1, '[1,2,3]', jsonb_build_object('by', $2::text))
  on conflict (id) do update set metadata = excluded.metadata`;

/** The transactions of a round overlap, so their writes conflict. Returns those that have committed. */
async function writeRound(clients: readonly pg.Client[], round: number): Promise<Written[]> {
  const ready = places.map(() => Promise.withResolvers<void>());
  const key = `k${round % 7}`;
  const write = async (client: pg.Client, place: number): Promise<Written[]> => {
    const id = `${round}-${place}`;
    try {
      await client.query(`begin; insert into ledger values ('tx-${id}.', '[1,2,3]')`);
      await client.query(upsertSql, [key, id]);
      if (round % 5 === place) await client.query('delete from docs where id = $1', [key]);
      const counter = counters[(round + place) % 2 === 0 ? 0 : round % 4]!;
      await client.query(`select pgquorum.counter_add('likes', $1, 'count')`, [counter]);
      const { rows } = await client.query<Written['version']>(
        `select id as key, hlc::text, origin, counter::float8, clock, deleted from pgquorum.version_docs where id = $1`,
        [key],
      );
      const counted = await client.query<Pick<Written, 'seen'>>(
        'select coalesce(seen, clock) as seen from pgquorum.version_likes where id = $1',
        [counter],
      );
      ready[place]!.resolve();
      await Promise.all(ready.map(({ promise }) => promise));
      await client.query('commit');
      return [{ id, counter, seen: counted.rows[0]!.seen, version: rows[0]! }];
    } catch (cause) {
      ready[place]!.resolve();
      // A deadlock with the applier is expected, and so is a refusal by a node that does not hold the shard. The
      // transaction then counts as not written.
      const { code } = cause as { code?: string };
      if (code !== '40P01' && code !== 'PQ021') throw cause;
      await client.query('rollback');
      return [];
    }
  };
  return (await Promise.all(clients.map(write))).flat();
}

interface Commit {
  readonly timeMs: number;
  readonly ids: string[];
}

const oracleOf = (cluster: Cluster, place: number): string => `oracle_${cluster.name}_${place}`;

/** The commits of a node in the order of its WAL, with the rows of `ledger` that each has written. */
async function commitsOf(cluster: Cluster, place: number): Promise<Commit[]> {
  const messages = await cluster.query<{ data: Buffer }>(
    place,
    `select data from pg_logical_slot_peek_binary_changes($1, null, null, 'proto_version', '1',
      'publication_names', 'pgquorum')`,
    [oracleOf(cluster, place)],
  );
  const commits: Commit[] = [];
  for (const { data } of messages) {
    const text = data.toString('latin1');
    if (text[0] === 'B')
      commits.push({ timeMs: Date.UTC(2000) + Number(data.readBigInt64BE(9)) / 1000, ids: [] });
    else commits.at(-1)!.ids.push(...(/tx-(\d+-\d)\./.exec(text)?.slice(1) ?? []));
  }
  return commits;
}

/**
 * The rows, conflicts and counters that a restore must produce. `written` are the transactions before the restored
 * moment. A change of a counter also contains all increments that its node had seen.
 */
function expectedState(written: readonly Written[], all: readonly Written[]): string[] {
  const lines = written.map(({ id }) => `ledger tx-${id}.`);
  const arrived = all.filter(({ counter, seen, version: { origin } }) =>
    written.some(
      (transaction) => transaction.counter === counter && transaction.seen[origin]! >= seen[origin]!,
    ),
  );
  for (const id of counters)
    lines.push(`counter ${id} ${arrived.filter(({ counter }) => counter === id).length}`);
  for (const [key, writes] of Map.groupBy(written, ({ version }) => version.key)) {
    const [winner, ...losers] = writes
      .filter(
        ({ version: candidate }) =>
          !writes.some(
            ({ version }) => version !== candidate && version.clock[candidate.origin]! >= candidate.counter,
          ),
      )
      .toSorted(
        ({ version: a }, { version: b }) => Number(BigInt(b.hlc) - BigInt(a.hlc)) || b.origin - a.origin,
      );
    const text = ({ id, version }: Written) =>
      `${key} ${version.origin}.${version.counter} ${version.deleted ? '-' : id}`;
    lines.push(`winner ${text(winner!)}`, ...losers.map((loser) => `loser ${text(loser)}`));
  }
  return lines.toSorted();
}

const restoredSql = `select 'ledger ' || id as line from ledger
  union all select concat_ws(' ', 'counter', id, pgquorum.crdt_get('likes', id) ->> 'count') from likes
  union all select concat_ws(' ', 'winner', v.id, v.origin || '.' || v.counter, coalesce(t.metadata ->> 'by', '-'))
    from pgquorum.version_docs v full join docs t using (id)
  union all select concat_ws(' ', 'loser', key, loser_origin || '.' || loser_counter,
    coalesce((loser_row ->> 'metadata')::jsonb ->> 'by', '-')) from pgquorum.conflict where state = 'open'`;

const restoredState = async (cluster: Cluster): Promise<string[]> =>
  (await cluster.query<{ line: string }>(0, restoredSql)).map(({ line }) => line).toSorted();

test.each([
  ['that every node holds', {}],
  ['held in parts, while shards move', { replicationFactor: 2 }],
])(
  `restored to random moments, collections %s have exactly the earlier transactions (seed ${seed})`,
  async (_how, held) => {
    using folder = temporaryFolder();
    const env = { ...archiveEnv(folder.path), PGQUORUM_REBALANCE: 'off' };
    await using cluster = await startCluster({ env });
    const crdt = { strategy: 'crdt', crdt: { count: 'g-counter' } };
    await cluster.call('PUT', '/v1/collections/ledger', { dimension: 3, shards: 2 });
    await cluster.call('PUT', '/v1/collections/docs', {
      dimension: 3,
      shards: 2,
      ...held,
    });
    await cluster.call('PUT', '/v1/collections/likes', {
      dimension: 3,
      shards: 2,
      conflicts: crdt,
    });
    const vectors = counters.map((id) => ({ id, embedding: [1, 2, 3] }));
    await eventually('the counters exist', async () => {
      for (const place of places) await cluster.query(place, 'select from likes');
      return (
        (
          await cluster.gateway.send('POST', '/v1/collections/likes/vectors?consistency=all', {
            body: { vectors },
          })
        ).status === 200
      );
    });
    for (const place of places)
      await cluster.query(place, `select pg_create_logical_replication_slot($1, 'pgoutput')`, [
        oracleOf(cluster, place),
      ]);

    const written: Written[] = [];
    let round = 0;
    let lastRound = Infinity;
    const writing = (async () => {
      const clients = await Promise.all(places.map((place) => cluster.session(place)));
      for (; round < lastRound; round += 1) {
        const startedMs = performance.now();
        written.push(...(await writeRound(clients, round)));
        // The pause grows with the time of the round, so that the replicator keeps up even on a slow machine.
        await sleep(150 + 3 * (performance.now() - startedMs));
      }
    })();
    const acting = (async () => {
      const id = await scheduleOn(cluster);
      for (let turn = 0; turn < (isLong ? 10 : 1) && 'replicationFactor' in held; turn += 1)
        for (const shard of [0, 1]) await moveShard(cluster, shard);
      lastRound = round + (isLong ? 1000 : 12);
      return id;
    })();
    const [, backup] = await Promise.all([writing, acting]).finally(() => (lastRound = 0));

    const target = await openTarget({ backupTarget: folder.path });
    const { nodes } = await readManifest(target, backup);
    expect(nodes).toHaveLength('replicationFactor' in held ? 3 : 1);
    const endMs = (await cluster.query<{ ms: number }>(0, nowMsSql))[0]!.ms;
    for (const node of nodes)
      await eventually(
        'the archive has the end',
        async () => (await archiveReach({ target, backup, node })).last.timeMs > endMs,
      );
    await cluster.replicator.stop();
    const logs = await Promise.all(
      nodes.map((node) =>
        commitsOf(
          cluster,
          cluster.nodes.findIndex(({ name }) => name === node.name),
        ),
      ),
    );

    const startMs = Math.max(...nodes.map(({ at }) => Date.parse(at)));
    const random = new Prng(seed);
    const states = new Set<string>();
    for (let moment = 0; moment < moments; moment += 1) {
      const timeMs =
        startMs + Math.floor(((moment + random.below(1000) / 1000) / moments) * (endMs - startMs));
      const before = logs.flatMap((log) =>
        log.slice(
          0,
          log.findIndex((commit) => commit.timeMs > timeMs),
        ),
      );
      const ids = new Set(before.flatMap((commit) => commit.ids));
      await using fresh = await startCluster({ count: 1, started: 'nodes' });
      const place = {
        target,
        nodes: fresh.numbered,
        logger: listeningLogger().logger,
        signal: new AbortController().signal,
      };
      const { reached } = await restore({ backup, to: new Date(timeMs).toISOString() }, place);
      expect(Date.parse(reached)).toBeLessThanOrEqual(timeMs);
      const state = await restoredState(fresh);
      expect(state).toEqual(
        expectedState(
          written.filter(({ id }) => ids.has(id)),
          written,
        ),
      );
      states.add(state.join('\n'));
    }
    expect(states.size).toBeGreaterThan(1);
    expect([...states].at(-1)).toMatch(/^counter c0 [1-9][^]*^loser /m);
  },
);
