/**
 * All features under all faults, on six nodes in three regions with Kafka: docs/internals/soak.md. `npm run soak` runs
 * this file for an hour.
 *
 *   PGQUORUM_TEST_SOAK_MINUTES=<n>   the time of load and faults
 *   PGQUORUM_TEST_SEED=<seed>        repeats the faults, but not the timing
 */
import { loadavg } from 'node:os';
import { expect, test } from '@jest/globals';
import { kafkaAvailable } from '#testing/kafka-jars.ts';
import { eventually } from '#testing/wait.ts';
import { Choice } from '../fuzz/choice.ts';
import { Bank } from '../transactions/proof/bank.ts';
import { Application } from './application.ts';
import { expectEqualNodes, expectOrderlyEnd, expectRestorable } from './checks.ts';
import { injectFaults } from './faults.ts';
import { pause } from './journal.ts';
import { raisePriority } from './priority.ts';
import { Samples } from './samples.ts';
import { regionNames, Scene } from './scene.ts';
import { Vectors } from './vectors.ts';

const isLong = process.env['PGQUORUM_TEST_LONG'] === '1';
const minutes = Number(process.env['PGQUORUM_TEST_SOAK_MINUTES'] ?? (isLong ? 60 : 2));
const seed = process.env['PGQUORUM_TEST_SEED'] ?? String(Math.floor(Math.random() * 2 ** 31));
const kafka = await kafkaAvailable();
if (kafka.kind === 'unavailable') process.stderr.write(`skipped: the long run (${kafka.reason})\n`);
const runMs = minutes * 60_000;
/** Some records are kept for 15 minutes. In a shorter run, their tables still fill in the second quarter. */
const levelFromMinutes = 50;
const transfers = { clients: 3, gateways: regionNames.length, pauseMs: 15_000, commits: 1 };

interface Loads {
  readonly application: Application;
  readonly vectors: Vectors;
  readonly bank: Bank;
}

async function prepare(scene: Scene, choice: Choice): Promise<Loads> {
  await scene.start();
  const application = new Application(scene, choice.fork('application'));
  await application.prepare();
  const vectors = new Vectors(scene, choice.fork('vectors'));
  await vectors.prepare();
  const bank = await Bank.open(scene, 'three replicas, leased', 'quorum');
  const schedule = { everyMs: 600_000, keep: { count: 2 }, verify: 'files' } as const;
  await eventually('backups have a schedule', () => scene.client().backups.setSchedule(schedule));
  await scene.healthy();
  return { application, vectors, bank };
}

/** The load goes on until the last fault has ended. */
async function run(scene: Scene, { application, vectors, bank }: Loads, choice: Choice, samples: Samples) {
  const { journal } = scene;
  journal.begin();
  const faulty = AbortSignal.timeout(runMs);
  const end = new AbortController();
  const { signal } = end;
  const disturbed = Promise.all([
    injectFaults(scene, choice.fork('faults'), faulty),
    // Each change of a column ends the archive. So the last restore needs an archive that has met the last faults.
    application.migrate(Math.min(180_000, runMs / 4), AbortSignal.timeout(runMs * 0.9)),
  ]);
  await Promise.all([
    disturbed.finally(() => end.abort()),
    application.write(signal),
    vectors.run(signal),
    // In rounds, because an unknown outcome must be asked for within ten minutes.
    journal.repeat('a transaction', { everyMs: 0, signal }, () =>
      bank.during(() => pause(120_000, signal), transfers),
    ),
    journal.repeat('a sample', { everyMs: Math.min(60_000, runMs / 4), signal }, () => samples.take()),
  ]);
}

async function check(scene: Scene, { application, vectors, bank }: Loads): Promise<void> {
  const tables = await application.tables();
  const checks = {
    'the cluster is healthy': () => scene.healthy(),
    'the books of the bank are right': () => bank.survives(() => Promise.resolve(), transfers),
    'all nodes are equal': () => expectEqualNodes(scene, tables),
    'no write through a gateway is lost': () => vectors.audit(),
    'no write by SQL is lost': () => application.audit(),
    'a restore has all rows': () => expectRestorable(scene, tables),
    'no process has crashed': () => expectOrderlyEnd(scene),
  };
  for (const [what, work] of Object.entries(checks))
    if (await scene.journal.guard(`not true that ${what}`, work)) scene.journal.say(`ok: ${what}`);
}

function report({ journal }: Scene, { bank }: Loads, samples: Samples): void {
  for (const [kind, { acknowledged, failed, longestGapMs }] of [...journal.work].toSorted(([a], [b]) =>
    a.localeCompare(b),
  )) {
    const gap = `longest gap ${Math.round(longestGapMs / 1000)} s`;
    journal.say(`${kind}: ${acknowledged} acknowledged, ${gap}, failed ${JSON.stringify(failed)}`);
  }
  journal.say(`transactions: ${JSON.stringify(bank.counts)}`);
  journal.say(`faults: ${JSON.stringify(journal.faults)}`);
  journal.say(`load average of the machine over 15 minutes: ${loadavg()[2]!.toFixed(1)}`);
  const needed = ['writes at one', 'writes at quorum', 'writes at all', 'writes by SQL', 'contended writes'];
  const rare = ['writes under a lease', 'additive schema changes', 'schema changes under pgquorum migrate'];
  for (const kind of [...needed, ...(minutes < levelFromMinutes ? [] : rare)])
    if ((journal.work.get(kind)?.acknowledged ?? 0) < minutes / 10) journal.find('too little was done', kind);
  if (minutes < levelFromMinutes)
    journal.say(`growth is judged only in runs of ${levelFromMinutes} minutes or more`);
  for (const { name, early, late, peak, isLevel } of samples.trends(minutes)) {
    const [second, last, most] = [early, late, peak].map(Math.round);
    const line = `${name}: ${second} in the second quarter, ${last} in the last, peak ${most}`;
    if (!isLevel && minutes >= levelFromMinutes) journal.find(`${name} is not level`, line);
    else if (!name.startsWith('rows') || peak >= 50) journal.say(line);
  }
}

(kafka.kind === 'available' ? test : test.skip)(
  `${minutes} minutes of all features under all faults lose nothing, and leave all nodes equal`,
  async () => {
    await using scene = await Scene.create();
    const { journal } = scene;
    journal.say(`npm run soak -- --minutes ${minutes} --seed ${seed}; the logs are in ${scene.folder}`);
    using priority = raisePriority(process.pid, -15);
    if (priority === null)
      journal.say('the programs run without priority: with few cores, requests may time out');
    await journal.guard('the run has broken off', async () => {
      const choice = new Choice(seed);
      const loads = await prepare(scene, choice);
      journal.say('the cluster is ready');
      const samples = new Samples(scene);
      await run(scene, loads, choice, samples);
      journal.say('the load has ended');
      await check(scene, loads).finally(() => report(scene, loads, samples));
    });
    if (Object.keys(journal.findings).length > 0 || process.env['PGQUORUM_TEST_KEEP'] === '1')
      await scene.keep();
    expect(journal.findings).toEqual({});
  },
  runMs + 2 * 3_600_000,
);
