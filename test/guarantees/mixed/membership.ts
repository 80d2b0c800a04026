/**
 * The fourth node joins and leaves while everything else continues. It first joins because all processes have it in
 * their node list from their next start on. Then it is removed on request, and added again on request as a new database
 * with a new number. Requests are repeated through the gateways until they are answered, and jobs that fail are started
 * again.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { isConnectionError } from '#core/postgres/classify.ts';
import { query } from '#testing/query.pg.ts';
import { isLost } from '../convergence/writer.ts';
import { mixedCollections, type Scene } from './scene.ts';

const lookEveryMs = 300;
/** Measured from the start of the test. The node joins after a sixth of the time. */
const joinsAmidFaultsMs = 45_000;
/** How long there may be no sign of progress. A busy machine is slow but still makes progress. */
const stuckMs = 180_000;

export interface ComingAndGoing {
  readonly scene: Scene;
  readonly random: () => number;
  readonly gateway: () => string;
  readonly say: (line: string) => void;
  /** Resolves when nobody writes on the fourth node any more. */
  readonly stopWriters: () => Promise<void>;
  readonly startWriters: () => void;
  /** Maps node names to numbers. */
  readonly numbers: Map<string, number>;
  readonly signal: AbortSignal;
}

/** The result of a check: whether the step is complete, and a text that changes while it makes progress. */
interface Look {
  readonly over: boolean;
  readonly sign: string;
}

/** Runs until the fourth node has joined, left and joined again. Ends early if the test has failed. */
export async function comeAndGo(options: ComingAndGoing): Promise<void> {
  const { scene, say, signal } = options;
  // A slow machine would start the step again after each fault, and never complete it. So faults become rarer.
  const slow = setTimeout(() => (scene.isChanging = true), joinsAmidFaultsMs);
  await hasJoined(options, 'has joined').finally(() => clearTimeout(slow));
  options.startWriters();
  await sleep(3000, undefined, { signal });
  scene.isChanging = true;
  await leave(options);
  await options.stopWriters();
  scene.hasLeft();
  await clear(scene);
  say('n4 has left');
  await comeBack(options);
  scene.isChanging = false;
  options.startWriters();
}

async function until(
  what: string,
  { scene, signal }: ComingAndGoing,
  look: () => Promise<Look>,
): Promise<void> {
  let sign = '';
  for (let at = performance.now(); ;) {
    signal.throwIfAborted();
    const seen = await look();
    if (seen.over) return;
    if (seen.sign !== sign) at = performance.now();
    sign = seen.sign;
    if (performance.now() - at > stuckMs)
      throw new Error(
        [`${what}: nothing has changed for ${stuckMs} ms: ${sign}`, ...(await scene.trouble())].join('\n'),
      );
    await sleep(lookEveryMs);
  }
}

const hasJoined = (options: ComingAndGoing, what: string, ask?: () => Promise<string>) =>
  until(`n4 ${what}`, options, async () => {
    const { scene, say, numbers } = options;
    const place = await scene.joining();
    if (place !== null) numbers.set('n4', place.number);
    if (place?.joining === false) {
      say(`n4 ${what} as number ${place.number}`);
      return { over: true, sign: '' };
    }
    return { over: false, sign: place === null ? ((await ask?.()) ?? 'not registered') : place.copied };
  });

/** With Kafka, the topic of the node is either deleted, or kept and used by the next node with this name. */
async function leave(options: ComingAndGoing): Promise<void> {
  const { scene, random, gateway } = options;
  const topics = scene.broker !== null && random() < 0.5 ? '?topics=delete' : '';
  await until('n4 leaves', options, async () => {
    const gone = await query<{ gone: boolean }>(
      scene.servers[3]!,
      `select to_regnamespace('pgquorum') is null as gone`,
    ).catch(passing);
    const job = await lastJob(gateway(), 'remove-replica');
    if (gone?.[0]?.gone === true && job?.state === 'done') return { over: true, sign: '' };
    if (job === null || job.state === 'failed')
      await send(gateway(), 'DELETE', `/v1/replication/replicas/n4${topics}`);
    return { over: false, sign: JSON.stringify(job) };
  });
}

async function comeBack(options: ComingAndGoing): Promise<void> {
  const { scene, gateway } = options;
  const { name, url, zone } = scene.servers[3]!;
  scene.comesBack();
  await hasJoined(options, 'has joined again', async () => {
    const job = await lastJob(gateway(), 'add-replica');
    if (job === null || job.state === 'failed')
      await send(gateway(), 'POST', '/v1/replication/replicas', { name, url, zone });
    return JSON.stringify(job);
  });
}

/** The tables that the node leaves behind are plain tables. A new database would have only that of the application. */
async function clear(scene: Scene): Promise<void> {
  const { rows, alone, counted, attached } = mixedCollections;
  for (;;) {
    const done = await query(
      scene.servers[3]!,
      `drop table public.${rows}, public.${alone}, public.${counted}; truncate public.${attached}`,
    ).catch(passing);
    if (done !== null) return;
    await sleep(lookEveryMs);
  }
}

/** Returns null if the node is being restarted. */
function passing(error: unknown): null {
  if (isConnectionError(error)) return null;
  throw error;
}

interface JobBody {
  readonly id: string;
  readonly state: string;
  readonly progress: object;
}

/** Returns null if there is no such job. If some nodes cannot be reached, the state says so. */
async function lastJob(gateway: string, kind: string): Promise<Pick<JobBody, 'state'> | null> {
  const answer = await send(gateway, 'GET', `/v1/jobs?kind=${kind}&limit=1`);
  if (answer === null) return { state: 'not known' };
  const { items, unreachable } = answer as { items: JobBody[]; unreachable?: string[] };
  return items[0] ?? (unreachable === undefined ? null : { state: `not known at ${unreachable.join(', ')}` });
}

/** Returns null if no one answers, or if the request cannot be executed now. */
async function send(gateway: string, method: string, path: string, body?: object): Promise<unknown> {
  try {
    const response = await fetch(`${gateway}${path}`, {
      method,
      ...(body === undefined
        ? {}
        : { headers: { 'content-type': 'application/json' }, body: JSON.stringify(body) }),
    });
    const answer = await response.text();
    if (response.ok) return JSON.parse(answer) as unknown;
    // 409: another job of this kind is running, or a collection is being changed.
    if (response.status >= 500 || response.status === 409) return null;
    throw new Error(`${method} ${path}: ${response.status} ${answer}`);
  } catch (error) {
    if (isLost(error)) return null;
    throw error;
  }
}
