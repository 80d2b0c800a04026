/**
 * Faults ("hardships") that take resources from gateways and replicators. Each ends by itself, and destroys nothing.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import type { TestServer } from '#testing/servers.pg.ts';
import type { AppProcess } from '../../harness/processes.ts';
import { withUserSession } from '../../harness/checkers/states.ts';
import type { Prng } from '../../simulation/prng.ts';
import { collections, pick } from './callers.ts';

export interface Victims {
  readonly servers: readonly TestServer[];
  readonly apps: readonly AppProcess[];
}

interface Chosen {
  readonly prng: Prng;
  readonly server: TestServer;
  readonly app: AppProcess;
  readonly ms: number;
}

/** Errors that mean that the locks could not be acquired: timeout, deadlock, and a table that was just dropped. */
const notLocked = ['55P03', '40P01', '42P01'];

/** Holds the locks of a statement for a time. The statement may depend on the names of pgquorum's own tables. */
const holding = ({ server, ms }: Chosen, statement: (ownTables: string[]) => string): Promise<void> =>
  withUserSession({ url: server.superUrl }, async (client) => {
    const { rows } = await client.query<{ name: string }>(
      `select format('pgquorum.%I', tablename) as name from pg_tables where schemaname = 'pgquorum' order by 1`,
    );
    try {
      await client.query(`begin; set local lock_timeout = ${ms}; ${statement(rows.map(({ name }) => name))}`);
      await sleep(ms);
    } catch (cause) {
      if (!notLocked.includes((cause as { code: string }).code)) throw cause;
    }
  });

const asSuper = (server: TestServer, sql: string): Promise<unknown> =>
  withUserSession({ url: server.superUrl }, (client) => client.query(sql));

const someSessions = (call: string): string =>
  `select ${call}(pid) from pg_stat_activity where usename <> 'postgres' and random() < 0.3`;

async function frozen(victim: TestServer | AppProcess, ms: number): Promise<void> {
  victim.signal('SIGSTOP');
  await sleep(ms);
  victim.signal('SIGCONT');
}

const tableOf = (prng: Prng): string => pick(prng, Object.keys(collections));
const modeOf = (prng: Prng): string => pick(prng, ['access exclusive', 'access exclusive', 'share']);

const hardships: Readonly<Record<string, (chosen: Chosen) => Promise<unknown>>> = {
  'table locked': (chosen) =>
    holding(chosen, () => `lock ${tableOf(chosen.prng)} in ${modeOf(chosen.prng)} mode`),
  'all tables locked': (chosen) => holding(chosen, () => `lock ${Object.keys(collections).join(', ')}`),
  'own table locked': (chosen) =>
    holding(chosen, (own) => `lock ${pick(chosen.prng, own)} in ${modeOf(chosen.prng)} mode`),
  'rows locked': (chosen) => holding(chosen, () => `select from ${tableOf(chosen.prng)} for update`),
  'server frozen': ({ server, ms }) => frozen(server, ms),
  'process frozen': ({ app, ms }) => frozen(app, ms / 2),
  'process gets little time': async ({ app, prng }) => {
    for (let round = 0; round < 10; round += 1) {
      await frozen(app, prng.between(10, 400));
      await sleep(prng.between(1, 30));
    }
  },
  'statements cancelled': async ({ server }) =>
    withUserSession({ url: server.superUrl }, async (client) => {
      for (let round = 0; round < 20; round += 1) {
        await client.query(someSessions('pg_cancel_backend'));
        await sleep(50);
      }
    }),
  'sessions terminated': ({ server }) => asSuper(server, someSessions('pg_terminate_backend')),
  'server restarted': ({ server }) => server.restart(),
  'server read-only': async ({ server, ms }) => {
    for (const isOn of [true, false]) {
      await asSuper(server, `alter system set default_transaction_read_only = ${isOn}`);
      await asSuper(server, 'select pg_reload_conf()');
      await sleep(isOn ? ms : 500);
    }
  },
  'no free connection': async ({ server, ms }) => {
    const limit = (count: number): string =>
      `alter role ${new URL(server.url).username} connection limit ${count}`;
    await asSuper(server, limit(1));
    await asSuper(server, someSessions('pg_terminate_backend'));
    await sleep(ms);
    await asSuper(server, limit(-1));
  },
};

export const hardshipNames = Object.keys(hardships);

/**
 * Runs up to three hardships at once, until the signal aborts and every kind has run. Every kind runs once before any
 * kind is repeated. Two hardships never affect the same server at once, because one could keep the other from ending.
 */
export async function starve(
  { servers, apps }: Victims,
  prng: Prng,
  signal: AbortSignal,
): Promise<Record<string, number>> {
  const counts: Record<string, number> = {};
  const left: string[] = [];
  await Promise.all(
    servers.map(async (server) => {
      while (!signal.aborted || Object.keys(counts).length < hardshipNames.length) {
        if (left.length === 0) left.push(...hardshipNames);
        const [name] = left.splice(prng.below(left.length), 1) as [string];
        counts[name] = (counts[name] ?? 0) + 1;
        await hardships[name]!({ prng, server, app: pick(prng, apps), ms: prng.between(200, 5000) });
        await sleep(prng.below(5000));
      }
    }),
  );
  return counts;
}
