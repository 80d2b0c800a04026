/**
 * A bank on three nodes is backed up and restored. Each shard is on two nodes, and the clock of n2 is behind. So a
 * restore to a point in time includes later commits from n2 than from the other nodes.
 */
import { randomUUID } from 'node:crypto';
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { archiveReach, listArchive } from '#features/backup/archive/read.ts';
import { reachedName } from '#features/backup/archive/files.ts';
import { readManifest } from '#features/backup/format/backups.ts';
import type { Manifest } from '#features/backup/format/manifest.ts';
import { restore } from '#features/backup/restore/restore.pg.ts';
import type { RestoreRequest } from '#features/backup/restore/restore-job.ts';
import { restoreOnTrial } from '#features/backup/verify/trial.pg.ts';
import { endPrepared, prepare } from '#core/two-phase/prepared.pg.ts';
import { shardOf } from '#core/model/placement/partitioning.ts';
import { isPgquorumError } from '#core/platform/errors/error.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { createCollection } from '#core/ddl/create/change.pg.ts';
import { withClient } from '#local-cluster/database.pg.ts';
import { throwAwayNodes } from '#local-cluster/throw-away.pg.ts';
import { loadSettings } from '#testing/settings.ts';
import { testDefinition } from '#testing/definition.ts';
import { FakeClock, findFakeClock } from '#testing/fake-clock.ts';
import { isLong } from '#testing/variables.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { openOperations, type Operations } from '../../../apps/library/src/transactions.ts';
import { nowMsSql } from '../backup/archiving.ts';
import { archiveEnv } from '../backup/scheduling.ts';
import { pgBin, Taking } from '../backup/taking.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import type { Env } from '../../harness/program.ts';
import { healthOf } from '../../health/health-fixture.ts';

const found = findFakeClock();
if ('missing' in found) process.stderr.write(`skipped: backups of transactions (${found.missing})\n`);

const skewMs = 2000;
const logger = createLogger({ app: 'test', level: 'silent' });
const signal = new AbortController().signal;
const me = { principal: 'me', timeoutMs: 120_000 };

/** The replicas of the shards. Transactions run on the first node of each pair. */
const pairs = [
  ['n1', 'n2'],
  ['n2', 'n3'],
  ['n1', 'n3'],
];
const accountsOn = (pair: number): string[] =>
  Array.from({ length: 200 }, (_, at) => `a${at}`)
    .filter((id) => shardOf(id, testDefinition) % 3 === pair)
    .slice(0, 6);
const on12 = accountsOn(0);
const on23 = accountsOn(1);
const on13 = accountsOn(2);
const accounts = [...on12, ...on23, ...on13];
const total = 100 * accounts.length;

type Balances = Record<string, number>;
const sumOf = (balances: Balances): number => Object.values(balances).reduce((a, b) => a + b);

const held = new AsyncDisposableStack();
let cluster: Cluster;
let taking: Taking;
let operations: Operations;
let scheduled: Manifest;
let schedule: () => Promise<Manifest>;

const setting = (balances: Balances) => ({
  op: 'upsert',
  collection: 'bank',
  vectors: Object.entries(balances).map(([id, balance]) => ({
    id,
    embedding: [1, 2, 3],
    metadata: { balance },
  })),
});

/** Runs a transaction, and retries it if it is aborted. Returns its id in the form that a restore reports. */
async function inTransaction(ids: string[], write: (balances: Balances) => Balances): Promise<string> {
  const { transactions } = operations;
  const once = async (): Promise<string> => {
    const { id } = transactions.begin(me);
    const { vectors } = await transactions.execute(
      id,
      { op: 'get', collection: 'bank', ids, forUpdate: true },
      me,
    );
    const balances = vectors!.map(
      (vector) => [vector.id, (vector.metadata as { balance: number }).balance] as const,
    );
    await transactions.execute(id, setting(write(Object.fromEntries(balances))), me);
    await transactions.commit(id, me);
    return id.split('.')[0]!;
  };
  return eventually('a transaction commits', () =>
    once().catch((cause: unknown) => {
      if (isPgquorumError(cause) && cause.code === 'transaction_aborted') return null;
      throw cause;
    }),
  );
}

const transfer = (from: string, to: string, amount: number): Promise<string> =>
  inTransaction([from, to], (now) => ({ [from]: now[from]! - amount, [to]: now[to]! + amount }));

/** Runs `work` while clients transfer money without a pause. */
async function underLoad<T>(work: () => Promise<T>): Promise<T> {
  let isOver = false;
  const clients = [1, 2, 3].map(async (client) => {
    for (let turn = 0; !isOver; turn += 1) {
      const from = (5 * turn + 7 * client) % accounts.length;
      const to = (from + 1 + ((turn * client) % (accounts.length - 1))) % accounts.length;
      await transfer(accounts[from]!, accounts[to]!, 1 + (turn % 97) * client);
    }
  });
  const [result] = await Promise.all([work().finally(() => (isOver = true)), ...clients]);
  return result;
}

const balancesSql = `select jsonb_object_agg(id, metadata -> 'balance') as balances from bank`;
const balancesOn = async (on: Cluster, place: number): Promise<Balances> =>
  (await on.query<{ balances: Balances }>(place, balancesSql))[0]!.balances;

/** Reads each account from the node that runs its transactions. */
const liveBalances = async (): Promise<Balances> => ({
  ...(await balancesOn(cluster, 1)),
  ...(await balancesOn(cluster, 0)),
});

/** Restores into an empty cluster. Keeps only the warnings about transactions. */
async function restored(request: RestoreRequest) {
  await using fresh = await startCluster({ count: 1, started: 'nodes' });
  const result = await restore(request, {
    target: await taking.target(),
    nodes: fresh.numbered,
    logger,
    signal,
  });
  const warnings = result.warnings.filter((warning) => warning.includes('transactions'));
  return { ...result, warnings, balances: await balancesOn(fresh, 0) };
}

const nowMs = async (place: number): Promise<number> =>
  Math.ceil((await cluster.query<{ ms: number }>(place, nowMsSql))[0]!.ms);
const at = (timeMs: number): RestoreRequest => ({ backup: scheduled.id, to: new Date(timeMs).toISOString() });

async function archivesHaveThePresent(): Promise<void> {
  const target = await taking.target();
  const timeMs = await nowMs(0);
  for (const node of scheduled.nodes)
    await eventually(
      'the archive has the present',
      async () => (await archiveReach({ target, backup: scheduled.id, node })).last.timeMs > timeMs,
    );
}

/**
 * Runs `work`. Returns a time that is after `work` by the clock of n2 but before it by the other clocks, and the
 * balances before `work`.
 */
const splitting = <T>(work: () => Promise<T>) =>
  eventually('the work takes less time than the clocks are apart', async () => {
    const before = await liveBalances();
    const timeMs = await nowMs(0);
    await eventually('the time has passed', async () => (await nowMs(0)) > timeMs + 1);
    const done = await work();
    return (await nowMs(1)) < timeMs && { before, timeMs, done };
  });

const available = !('missing' in found);
(available ? describe : describe.skip)('backups of a bank', () => {
  beforeAll(async () => {
    if ('missing' in found) throw new Error(found.missing);
    const clock = held.use(new FakeClock(found.library));
    clock.set(-skewMs / 1000);
    const environment = (place: number): Env => (place === 1 ? clock.environment : {});
    cluster = held.use(await startCluster({ servers: { environment }, started: 'nodes' }));
    taking = held.use(new Taking(cluster, { catchUpWithinMs: 100 }));
    const env = {
      ...archiveEnv(taking.folder),
      PGQUORUM_REBALANCE: 'off',
      // A transfer must take less time than the clocks are apart, and some must be on one node only.
      PGQUORUM_CONSISTENCY_LEVEL: 'one',
      PGQUORUM_HEARTBEAT_INTERVAL_MS: '200',
    };
    const settings = loadSettings({ ...cluster.env(), ...env });
    await cluster.replicator.start(env);
    await createCollection({
      nodes: cluster.addresses(),
      name: 'bank',
      definition: { ...testDefinition, replicationFactor: 2 },
      place: () => Array.from({ length: testDefinition.shards }, (_, shard) => pairs[shard % 3]!),
    });
    const gateway = await cluster.startGateway(env);
    operations = held.adopt(await openOperations(settings, logger), (opened) => opened.close());
    await inTransaction(accounts, () => Object.fromEntries(accounts.map((id) => [id, 100])));
    schedule = async () => {
      const body = { everyMs: 3_600_000, keep: { count: 100 }, verify: 'off' };
      expect((await gateway.send('PUT', '/v1/backups/schedule', { body })).status).toBe(200);
      const id = await eventually(
        'an archive runs',
        async () => (await healthOf(gateway)).archive?.backup,
        longWait,
      );
      return readManifest(await taking.target(), id);
    };
  });
  afterAll(() => held.disposeAsync());

  test('a backup without an archive has whole transactions, although they never pause', async () => {
    for (let turn = 0; turn < (isLong ? 10 : 1); turn += 1) {
      const { id } = await underLoad(async () => {
        const job = await taking.start();
        return taking.manifestOf(
          await eventually(
            'the backup has ended',
            async () => {
              const now = await taking.job(job);
              return now.state !== 'waiting' && now.state !== 'running' && now;
            },
            longWait,
          ),
        );
      });
      const { balances, warnings } = await restored({ backup: id });
      expect([sumOf(balances), warnings]).toEqual([total, []]);
    }
  });

  test('a backup with an archive has the sum at its snapshot, at any moment, and on trial', async () => {
    const [fromMs, toMs] = await underLoad(async () => {
      scheduled = await schedule();
      const startMs = await nowMs(0);
      const endMs = startMs + (isLong ? 30_000 : 500);
      await eventually('the bank has run', async () => (await nowMs(0)) > endMs);
      return [startMs, endMs] as const;
    });
    await archivesHaveThePresent();
    const count = isLong ? 20 : 1;
    const moments = Array.from({ length: count }, (_, index) =>
      at(fromMs + (index * (toMs - fromMs)) / count),
    );
    for (const request of [{ backup: scheduled.id, to: 'snapshot' }, ...moments, { backup: scheduled.id }]) {
      const { balances, warnings } = await restored(request);
      expect([request, sumOf(balances), warnings]).toEqual([request, total, []]);
    }
    const startNode = throwAwayNodes({ pgBin, pgMajor: 18 });
    const trial = await restoreOnTrial(scheduled, {
      target: await taking.target(),
      startNode,
      logger,
      signal,
    });
    expect(trial.completedTransactions).toEqual(
      expect.arrayContaining(scheduled.splitTransactions.map(({ id }) => id)),
    );
  });

  test('a restore completes a transaction with two phases, and the one before it, and nothing else', async () => {
    const [a, b, c, d] = on13 as [string, string, string, string];
    const other = on23[0]!;
    const { before, timeMs, done } = await splitting(async () => {
      const earlier = await transfer(a, b, 1);
      await transfer(c, d, 20);
      return [earlier, await transfer(a, other, 300)];
    });
    await transfer(a, b, 4000);
    await archivesHaveThePresent();
    const balances = { ...before, [a]: before[a]! - 301, [b]: before[b]! + 1, [other]: before[other]! + 300 };
    const result = { completedTransactions: done.toSorted() };
    expect(await restored(at(timeMs))).toMatchObject({ ...result, balances, warnings: [] });
    const place = { target: await taking.target(), nodes: cluster.numbered, logger, signal };
    expect(await restore(at(timeMs), place)).toMatchObject({
      ...result,
      collections: [{ how: 'overwritten' }],
    });
    expect(await liveBalances()).toEqual(balances);
  });

  test('it completes a transaction with one phase of which a replica has a part', async () => {
    const a = on12[0]!;
    const b = on13[0]!;
    const { before, timeMs, done } = await splitting(async () => {
      const id = await transfer(a, b, 7);
      const balance = (await balancesOn(cluster, 0))[a];
      await eventually('n2 has its row', async () => (await balancesOn(cluster, 1))[a] === balance);
      return id;
    });
    await archivesHaveThePresent();
    expect(await restored(at(timeMs))).toMatchObject({
      completedTransactions: [done],
      balances: { ...before, [a]: before[a]! - 7, [b]: before[b]! + 7 },
    });
  });

  test('if an archive ends before a part, the restore names the transaction, or stops before it', async () => {
    const target = await taking.target();
    const source = { target, backup: scheduled.id, node: scheduled.nodes.find(({ name }) => name === 'n1')! };
    const { last, id } = await eventually('n2 has the part at a time that n1 has archived', async () => {
      const reach = await archiveReach(source);
      const made = await transfer(on13[0]!, on23[0]!, 9);
      return (await nowMs(1)) < reach.last.timeMs - 1 && { ...reach, id: made };
    });
    await archivesHaveThePresent();
    await cluster.replicator.stop();
    await target.remove(reachedName(scheduled.id, 'n1'));
    for (const { name, to } of await listArchive(source))
      if (to.position > last.position) await target.remove(name);
    const { warnings, completedTransactions } = await restored(at(Math.floor(last.timeMs)));
    expect(warnings).toContainEqual(expect.stringMatching(`may be restored in part: .*${id}`));
    expect(completedTransactions).not.toContain(id);
    expect(sumOf((await restored({ backup: scheduled.id })).balances)).toBe(total);
  });

  test('a backup names a transaction that stays in doubt', async () => {
    await cluster.replicator.stop();
    const id = randomUUID();
    const mark = `select pgquorum.mark_transaction('${id}', null, 60000, null, '{n1,n2}')`;
    await cluster.query(0, mark);
    await withClient(cluster.numbered[1]!.address.url, async (client) => {
      await client.query(`begin; ${mark}`);
      await prepare(client, { id, node: 'n2' });
      try {
        const { warnings } = await taking.backUp();
        expect(warnings).toContainEqual(expect.stringMatching(`only a part of these transactions: ${id}`));
      } finally {
        await endPrepared(client, { id, node: 'n2' }, 'commit');
      }
    });
  });
});
