/**
 * The faults during the test, one after the other, as the seed decides. Each fault ends on its own: a killed process is
 * started again, and a cut connection is restored. The exact moment depends on the machine.
 *
 * Faults affect the current members. The fourth node joins and leaves during the test (membership.ts).
 */
import { setTimeout as sleep } from 'node:timers/promises';
import type { TestServer } from '#testing/servers.pg.ts';
import { query } from '#testing/query.pg.ts';
import { type App, type Scene } from './scene.ts';

export interface FaultOptions {
  readonly scene: Scene;
  readonly random: () => number;
  /** Done once after this time, while there is no other fault. */
  readonly once: { readonly afterMs: number; readonly work: () => Promise<void> };
  readonly signal: AbortSignal;
  readonly say: (line: string) => void;
}

/** Long, because a process may meet another fault while it starts. */
const calmWithinMs = 300_000;

type Fault = (options: FaultOptions, pause: (ms: number) => Promise<void>) => Promise<string>;

const pick = <T>(list: readonly T[], random: () => number): T => list[Math.floor(random() * list.length)]!;

async function killApp(app: App, down: Promise<void>): Promise<void> {
  await app.process.kill('SIGKILL');
  await down;
  app.process.start();
}

const kinds: Readonly<Record<string, { readonly weight: number; readonly fault: Fault }>> = {
  'replicator killed': {
    weight: 5,
    fault: async ({ scene, random }, pause) => {
      const at = Math.floor(random() * scene.replicators.length);
      await killApp(scene.replicators[at]!, pause(random() * 1500));
      return `n${at + 1}`;
    },
  },
  'gateway killed': {
    weight: 3,
    fault: async ({ scene, random }, pause) => {
      const at = Math.floor(random() * scene.gateways.length);
      await killApp(scene.gateways[at]!, pause(random() * 800));
      return String(at);
    },
  },
  'node killed': {
    weight: 3,
    fault: async ({ scene, random }, pause) => {
      const server = pick(scene.members, random);
      await server.kill9();
      await pause(random() * 2000);
      await server.start();
      return server.name;
    },
  },
  'node restarted': {
    weight: 2,
    fault: async ({ scene, random }) => {
      const server = pick(scene.members, random);
      const mode = random() < 0.5 ? 'fast' : 'immediate';
      await server.restart(mode);
      return `${server.name} ${mode}`;
    },
  },
  'slot dropped': {
    weight: 2,
    fault: async ({ scene, random }) => {
      const server = pick(scene.members, random);
      return `${server.name} ${await dropSlot(scene, server, random)}`;
    },
  },
  'publication remade': {
    weight: 1,
    fault: async ({ scene, random }) => {
      const server = pick(scene.members, random);
      const found = await query(server, `select from pg_publication where pubname = 'pgquorum'`);
      if (found.length === 0) return `${server.name} has none`; // a joining node gets its publication late
      await query(
        server,
        `drop publication pgquorum; create publication pgquorum for table pgquorum.heartbeat with (publish = 'insert')`,
      );
      return server.name;
    },
  },
  'line cut': {
    weight: 4,
    fault: async ({ scene, random }, pause) => {
      const app = pick([...scene.replicators, ...scene.gateways], random);
      const [name, line] = pick([...app.lines], random);
      const kind = random() < 0.5 ? 'refuse' : 'silence';
      if (kind === 'silence') line.blackHole();
      else {
        line.refuse = true;
        line.reset();
      }
      await pause(500 + random() * 4000);
      // Silent connections have lost data, so they are closed.
      line.reset();
      line.heal();
      return `to ${name}: ${kind}`;
    },
  },
  'Kafka restarted': {
    weight: 2,
    fault: async ({ scene, random }, pause) => {
      if (random() < 0.5) await scene.broker!.stop();
      else await scene.broker!.kill9();
      await pause(random() * 1000);
      await scene.broker!.start();
      return '';
    },
  },
};

/** Terminates the reader of one of the cluster's slots, and drops the slot before it is read again. */
export async function dropSlot(
  { cluster }: { readonly cluster: string },
  server: TestServer,
  random: () => number,
): Promise<string> {
  const prefix = `pgquorum_${cluster.replaceAll('-', '_')}_`;
  const slots = await query<{ slot: string }>(
    server,
    'select slot_name as slot from pg_replication_slots where starts_with(slot_name, $1) and not temporary order by 1',
    [prefix],
  );
  if (slots.length === 0) return 'has none';
  const { slot } = pick(slots, random);
  for (let tries = 0; tries < 50; tries += 1) {
    await query(
      server,
      'select pg_terminate_backend(active_pid, 2000) from pg_replication_slots where slot_name = $1 and active',
      [slot],
    );
    try {
      await query(
        server,
        'select pg_drop_replication_slot(slot_name) from pg_replication_slots where slot_name = $1',
        [slot],
      );
      return slot;
    } catch (error) {
      if ((error as { code?: string }).code !== '55006') throw error; // its reader has connected again first
    }
  }
  return `${slot} is always in use`;
}

/**
 * The pause between two faults. All nodes take part in the steps with which a node leaves and joins, and each step
 * takes seconds. So pauses become longer during this time, or a slow machine would never complete a step.
 */
function rests({ scene, random }: FaultOptions): () => number {
  let times = 1;
  return () => {
    times = scene.isChanging ? Math.min(8, times * 1.5) : 1;
    return scene.isChanging ? (8000 + random() * 8000) * times : 300 + random() * 1500;
  };
}

/** Runs until the signal aborts. Returns how often each fault happened. */
export async function injectFaults(options: FaultOptions): Promise<Record<string, number>> {
  const { scene, random, once, signal, say } = options;
  const onceMs = performance.now() + once.afterMs;
  let isDone = false;
  const counts: Record<string, number> = {};
  const restMs = rests(options);
  const pause = (ms: number): Promise<void> => sleep(ms, undefined, { signal }).catch(() => undefined);
  const possible = Object.entries(kinds).filter(
    ([name]) => scene.broker !== null || name !== 'Kafka restarted',
  );
  const weights = possible.reduce((sum, [, { weight }]) => sum + weight, 0);
  for (;;) {
    await pause(restMs());
    if (!isDone && !signal.aborted && performance.now() > onceMs) {
      isDone = true;
      await once.work();
    }
    if (signal.aborted) return counts;
    let left = random() * weights;
    const [name, { fault }] = possible.find(([, { weight }]) => (left -= weight) < 0)!;
    const began = performance.now();
    const what = await fault(options, pause);
    counts[name] = (counts[name] ?? 0) + 1;
    // Sometimes the next fault comes directly after this one. Otherwise wait until all nodes are served again, or a
    // slow machine would never get anything done.
    const waits = random() < 0.6;
    for (
      const until = performance.now() + calmWithinMs;
      waits && !signal.aborted && performance.now() < until;
    )
      if (await scene.isServed()) break;
      else await pause(200);
    say(`${name} ${what} (${Math.round(performance.now() - began)} ms)`);
  }
}
