/**
 * Random application tables are attached on three nodes, and random transactions write to them on all nodes, while
 * edges are delayed and nodes and replicators are killed. A version must have the same row on every node as on its
 * writer. At the end, all nodes must agree, every acknowledged write must be accounted for, and the control collection
 * must never have waited for other tables.
 *
 * Each round has its own seed, new servers and new tables. A failure prints the seed, and the tables and transactions
 * of the keys that it concerns.
 *
 *   PGQUORUM_TEST_SEED=<seed>    the seed of the first round; each following round adds 1
 *   PGQUORUM_TEST_SECONDS=<n>    how long new rounds are started
 *   PGQUORUM_TEST_SKIP=<names>   statement kinds, types, features and faults to leave out
 */
import { describe, expect, test } from '@jest/globals';
import { setTimeout as sleep } from 'node:timers/promises';
import { askedSeconds, isLong, seedOr, skipped } from '#testing/variables.ts';
import { startCluster } from '../harness/cluster.ts';
import { attachAgain, attachAll } from './attach.ts';
import { Clients } from './clients.ts';
import { Control, controlCollection } from './control.ts';
import { Delays } from './delays.ts';
import { Faults } from './faults.ts';
import { Journal } from './journal.ts';
import { judge, troublesNow } from './judge.ts';
import { Migrator } from './migrator.ts';
import { Scenario } from './scenario.ts';
import { Sightings } from './sightings.ts';

const seconds = askedSeconds ?? (isLong ? 1800 : 0);
/** The short form always uses the same tables and statements. Only the long form uses new ones. */
const firstSeed = seconds > 0 ? seedOr() : seedOr(480_602_131);
const without = skipped;
/** A round ends after this many transactions, however long they take on a busy machine. */
const transactions = isLong || seconds > 0 ? 300 : 200;

const say = (line: string): boolean => process.stderr.write(`${line}\n`);

describe.each([true, false])('the right to switch off triggers: %s', (replicaRole) => {
  test(
    'random tables and transactions leave all nodes the same and no write unaccounted for',
    async () => {
      const endMs = performance.now() + (seconds * 1000) / 2;
      const failures: string[] = [];
      for (let seed = firstSeed; seed === firstSeed || performance.now() < endMs; seed += 1) {
        const scenario = new Scenario({ seed, without, replicaRole });
        await round(scenario).catch(({ message }: Error) => {
          failures.push(`PGQUORUM_TEST_SEED=${seed} (Postgres ${scenario.majors.join(', ')})\n${message}`);
          say(failures.at(-1)!);
        });
      }
      if (failures.length > 0) throw new Error(failures.join('\n\n'));
    },
    (seconds + 900) * 1000,
  );
});

async function round(scenario: Scenario): Promise<void> {
  await using cluster = await startCluster({
    major: scenario.majors,
    originPrivileges: scenario.replicaRole,
    servers: true,
    collections: { [controlCollection]: {} },
    replicators: scenario.replicators,
    children: 'replicators',
    supervised: true,
    env: { PGQUORUM_HEARTBEAT_INTERVAL_MS: '500' },
  });
  const { attached, refused, jobs } = await attachAll(cluster, scenario);
  const journal = new Journal();
  const clients = new Clients({ scenario, nodes: cluster.servers, tables: attached, journal });
  const faults = new Faults(cluster, scenario.choice('faults'), without);
  const migrator = new Migrator(scenario, cluster.servers, attached);
  const control = new Control(cluster.servers, faults);
  const delays = new Delays(cluster.servers, scenario.choice('delays'), without);
  const sightings = new Sightings(cluster.servers, attached);
  const parts = [clients, migrator, faults, control, delays, sightings];
  try {
    await during(() => journal.entries.length >= transactions && !faults.isPending, parts);
  } catch (cause) {
    throw new Error([(cause as Error).message, ...(await troublesNow(cluster.servers))].join('\n'), {
      cause,
    });
  } finally {
    await clients.close();
  }
  const merges = scenario.choice('merges');
  for (const table of migrator.replaced)
    // The first attach may still have been running. Its job then reports that the table was replaced.
    jobs[attached.indexOf(table)] = await attachAgain(
      cluster,
      table,
      merges.of(['all', 'only:n1', 'only:n2', 'only:n3']),
    );
  await judge({
    cluster,
    tables: attached,
    replaced: migrator.replaced,
    journal,
    sightings: sightings.all,
    jobs,
  });
  say(
    `seed ${scenario.seed}: ${attached.length} tables attached, ${refused.length} refused; ` +
      JSON.stringify({
        transactions: journal.outcomes(),
        migrations: migrator.counts,
        faults: faults.counts,
        control: control.counts,
        delays: delays.count,
        sightings: sightings.all.length,
      }),
  );
  for (const { table, reason } of refused) say(`  ${table.name} refused: ${reason}`);
  expect(attached.length).toBeGreaterThanOrEqual(2);
}

/** Runs all parts until `isEnough` returns true or one of them fails. Then all of them end. */
async function during(
  isEnough: () => boolean,
  parts: readonly { run(signal: AbortSignal): Promise<void> }[],
): Promise<void> {
  const over = new AbortController();
  const running = parts.map((part) =>
    part.run(over.signal).catch((cause: unknown) => {
      over.abort();
      throw cause;
    }),
  );
  while (!over.signal.aborted && !isEnough()) await sleep(50);
  over.abort();
  const ends = await Promise.allSettled(running);
  const failed = ends.find((end) => end.status === 'rejected');
  if (failed !== undefined) throw failed.reason;
}
