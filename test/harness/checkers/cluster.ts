/** Checks for any cluster after a run, whatever the workloads were. */
import { readFileSync } from 'node:fs';
import { expect } from '@jest/globals';
import { edgeBetween } from '#core/topology/edges.ts';
import { presentNodes, type Topology } from '#core/topology/topology.ts';
import type { NodeNumber } from '#core/model/clocks/dot.ts';
import { edgeSlot, logSlot } from '#core/model/names.ts';
import { eventually, longWait } from '#testing/wait.ts';
import type { Cluster } from '../cluster.ts';
import { surely, type Checker } from '../run.ts';

/** Maps the name of each collection to its table. */
export async function tablesOf(cluster: Cluster): Promise<Map<string, string>> {
  const sql = `select name, format('%I.%I', table_schema, table_name) as "table" from pgquorum.collection`;
  return new Map(
    (await cluster.query<{ name: string; table: string }>(0, sql)).map(({ name, table }) => [name, table]),
  );
}

const noRows = (cluster: Cluster, what: string, sql: string, before?: () => Promise<unknown>) =>
  eventually(
    what,
    async () => {
      await before?.();
      expect(await cluster.everywhere(`${sql} limit 10`)).toEqual(cluster.places.map(() => []));
      return true;
    },
    { everyMs: 500 },
  );

/** The cluster must become healthy by itself, without a manual repair. */
export const healthHasNoProblem: Checker = async (run) => {
  const { problems } = await surely('health answers', () => run.cluster.client().cluster.health());
  if (problems.length > 0) run.say(`  health still reports ${problems.map(({ code }) => code).join(', ')}`);
  await run.cluster.healthy({ everyMs: 1000 });
};

export const replicasAreEqual: Checker = async ({ cluster }) => {
  await cluster.caughtUp();
  for (const collection of (await tablesOf(cluster)).keys()) await cluster.converged(collection);
};

const leftSql = `select 'prepared ' || gid as what from pg_prepared_xacts where database = current_database()
  union all select 'lock of ' || a.query from pg_locks l join pg_stat_activity a using (pid)
    where a.application_name like 'pgquorum transaction%' and a.datname = current_database()
  union all select 'key lock ' || key from pgquorum.key_lock
  union all select 'decision ' || id from pgquorum.transaction_decision
  union all select 'part ' || id from pgquorum.transaction_part
  union all select 'marker ' || id from pgquorum.transaction_marker where expires_at > now() + interval '16 minutes'
  union all select 'relayed request ' || id from pgquorum.gateway_message
  union all select 'parked change of ' || collection from pgquorum.parked
  union all select 'dead letter of ' || collection from pgquorum.dead_letter
  union all select 'closed to writes' from pgquorum.quiesce`;

export const nothingIsLeft: Checker = ({ cluster }) =>
  noRows(cluster, 'nothing is left', leftSql, async () => {
    // Finished decisions are kept for a minute. Backdate them, so that the test need not wait.
    await cluster.everywhere(`update pgquorum.transaction_decision set finished_index = 0
      where id in (select id from pgquorum.transaction_decision where finished_index > 0
        for update skip locked)`);
    const messages = await cluster.everywhere(
      'update pgquorum.gateway_message set expires_at = now() returning id',
    );
    // A gateway deletes the messages for a dead gateway only if it runs transactions itself. So run an empty one.
    if (messages.flat().length > 0) await cluster.client().transaction(() => undefined);
  });

/** Each node has exactly the slots of its readers, and all of them are being read. */
export const slotsHaveReaders: Checker = async ({ cluster }) => {
  const nodes = await cluster.everywhere<{ number: NodeNumber }>('select number from pgquorum.node');
  const numbers = nodes.map((rows) => rows[0]!.number);
  const expected = (topology: Topology) =>
    cluster.members.map(({ name }, at) => {
      const peers = numbers.filter((_, other) => edgeBetween(topology, name, cluster.members[other]!.name));
      const slots =
        cluster.brokers.length > 0
          ? [logSlot(cluster.name, numbers[at]!)]
          : peers.map((peer) => edgeSlot(cluster.name, numbers[at]!, peer));
      return slots.toSorted().map((slot) => ({ name: slot, read: true }));
    });
  const sql = `select slot_name as name, active and wal_status <> 'lost' as read from pg_replication_slots
    where not temporary order by 1`;
  await eventually('the slots are those of their readers', async () => {
    const topology = await cluster.topology();
    // A slot keeps its name when one of its nodes gets a new number. So map old numbers in the name to current ones.
    const present = (number: string) =>
      String(presentNodes(topology).find(({ former }) => former.includes(Number(number)))?.number ?? number);
    const found = (await cluster.everywhere<{ name: string }>(sql)).map((slots) =>
      slots
        .map((slot) => ({ ...slot, name: slot.name.replaceAll(/(?<=_)\d+(?=_|$)/g, present) }))
        .toSorted((a, b) => (a.name < b.name ? -1 : 1)),
    );
    expect(found).toEqual(expected(topology));
    return true;
  });
};

/** The programs must exit with code 0 and leave no connection open. Their last log lines are checked too. */
export const programsStopInOrder: Checker = async (run) => {
  const { cluster } = run;
  const ownSessionsSql = `select application_name, wait_event, query_start, query from pg_stat_activity
    where application_name ~ '^pgquorum'`;
  // After a step of a clock, only a running replicator ends such sessions.
  await eventually(
    'no session sleeps',
    async () =>
      (await cluster.everywhere(`${ownSessionsSql} and wait_event = 'PgSleep'`)).flat().length === 0,
    longWait,
  );
  for (const programs of [cluster.gateways, [...cluster.replicators, ...cluster.learnerReplicators]])
    await Promise.all(programs.map((program) => program.stop()));
  await noRows(cluster, 'no connection is left', ownSessionsSql);
  await logsShowNoBug(run);
};

/** No log may contain an error that indicates a bug in pgquorum, and no server may have crashed. */
const logsShowNoBug: Checker = ({ cluster }) => {
  const matching = (name: string, log: string, pattern: RegExp): string[] =>
    log
      .split('\n')
      .filter((line) => pattern.test(line))
      .slice(0, 3)
      .map((line) => `${name}: ${line.slice(0, 1000)}`);
  const mistake =
    /^(?!\{"level":|reached failpoint).|"type":"(Type|Range|Reference)Error"|"msg":"request failed"|^\{"level":60/;
  const crash = /PANIC|terminated by signal (?!9\b)/;
  expect([
    ...[...cluster.gateways, ...cluster.replicators, ...cluster.learnerReplicators].flatMap(({ name, log }) =>
      matching(name, log, mistake),
    ),
    ...cluster.servers.flatMap(({ name, logFile }) => matching(name, readFileSync(logFile, 'utf8'), crash)),
    ...[...cluster.servers, ...cluster.ownBrokers].flatMap(({ isRunning }) =>
      isRunning ? [] : 'a server has ended',
    ),
  ]).toEqual([]);
};
