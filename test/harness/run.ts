/**
 * Runs workloads on a cluster while the caller injects faults, and then runs the checkers. See
 * docs/internals/chaos.md. To test something new, add a `Fault`, a `Workload` or a `Checker`.
 *
 *     await using run = await Run.start(cluster, [bank({ accounts: 'parts', ledger: 'single' })]);
 *     await run.under([serverKilled], 1, () => run.goesOn());
 *     await run.finish([replicasAreEqual]);
 *
 * A "finding" is an unexpected error or a failed check. It is printed at once. The run fails only at its end, because
 * the rest of the run may reveal more.
 */
import { appendFileSync } from 'node:fs';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { inspect } from 'node:util';
import { isKind, isUnreachable } from '#core/postgres/classify.ts';
import { sqlStateOf } from '#core/postgres/sqlstate.ts';
import type { TestServer } from '#testing/servers.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { PgquorumClient, PgquorumError } from '../../libs/client/index.ts';
import { Choice, seed } from './choice.ts';
import type { Cluster } from './cluster.ts';
import type { Program } from './program.ts';

/** Begins a fault, and returns the function that ends it. */
export type Fault<Needs extends keyof Target = keyof Target> = (
  target: Pick<Target, Needs>,
) => Heal | Promise<Heal>;
/** Prepares the data of a workload, and returns the steps that its clients repeat. */
export type Workload = (run: Run) => Promise<Load>;
/** Checks the cluster after all clients have stopped. Throws if something is wrong. */
export type Checker = (run: Run) => unknown;

export type Heal = () => unknown;

/** The node that a fault hits. Simultaneous faults hit the same node, so that the other nodes keep a majority. */
export interface Target {
  readonly run: Run;
  readonly cluster: Cluster;
  readonly place: number;
  readonly server: TestServer;
  readonly replicator: Program;
  readonly choice: Choice;
}

export interface Load {
  /**
   * For each kind of work, one step of a client. A step returns whether it has done its work. If it throws an error
   * that an injected fault can cause, it counts as not done. Any other error fails the run.
   */
  readonly steps: Readonly<Record<string, (client: Client) => Promise<boolean>>>;
  /** The mean pause between two steps of a client. */
  readonly pauseMs: number;
  /** The number of clients for each kind of work. Default: 1. */
  readonly clients?: number;
  /** Faults that only this workload can cause or check, by name. */
  readonly faults?: Readonly<Record<string, Fault>>;
  /** Throws unless the data agrees with the responses that the clients have received. */
  check?(): Promise<unknown>;
}

export interface Client {
  /** Unique within the run. */
  readonly id: number;
  readonly api: PgquorumClient;
  readonly fetch: typeof fetch;
  readonly choice: Choice;
}

/** Returns the workload without one kind of work. */
export const without =
  (workload: Workload, kind: string): Workload =>
  async (run) => {
    const load = await workload(run);
    const { [kind]: _, ...steps } = load.steps;
    return { ...load, steps };
  };

/** The definitions of the collections that the workloads share. Each workload uses its own keys. */
const layouts = {
  everywhere: {},
  parts: { replicationFactor: 3, shards: 4 },
  leased: { replicationFactor: 3, shards: 2, writes: 'leased' },
  paired: { replicationFactor: 2, shards: 3 },
  single: { replicationFactor: 1, shards: 4 },
  searched: {
    replicationFactor: 2,
    shards: 3,
    dimension: 64,
    metric: 'l2',
    quantization: 'binary',
  },
  counted: {
    conflicts: { strategy: 'crdt', crdt: { views: 'g-counter', stock: 'pn-counter', tags: 'or-set' } },
  },
} as const;
export type Layout = keyof typeof layouts;

/** Options for a request that is repeated until it has an answer. */
export const patient = {
  consistency: 'quorum',
  timeoutMs: 10_000,
  retries: 1000,
  deadlineMs: 300_000,
} as const;

export const hasCode = (cause: unknown, ...codes: string[]): boolean =>
  cause instanceof PgquorumError && codes.includes(cause.code);

/** Whether an injected fault can cause this error of a request or a statement. HTTP status 500 is never expected. */
export const isExplained = (cause: unknown): boolean =>
  cause instanceof PgquorumError
    ? [503, 504].includes(cause.status) ||
      hasCode(cause, 'connection_failed', 'deadline_exceeded', 'write_outcome_unknown') ||
      hasCode(cause, 'transaction_aborted', 'transaction_not_found', 'write_not_repeatable')
    : isUnreachable(cause) || isKind(cause, 'deadlock');

/** Retries `work` while it fails with an error that an injected fault can cause, or with one of the `codes`. */
export async function surely<T>(what: string, work: () => Promise<T>, ...codes: string[]): Promise<T> {
  const attempt = () =>
    work().then(
      (value) => ({ value }),
      (cause: unknown) => {
        if (isExplained(cause) || codes.includes((cause as { code: string }).code)) throw cause;
        return { cause };
      },
    );
  const outcome = await eventually(what, attempt, { ...longWait, everyMs: 500 });
  if ('cause' in outcome) throw outcome.cause;
  return outcome.value;
}

export interface RunOptions {
  /** Multiplies the pauses of all clients. */
  readonly slowdown?: number;
  /** Whether tombstones are purged during the run. */
  readonly purges?: boolean;
  /** Default: the seed of the test file. */
  readonly seed?: string;
}

/** The failure of a run. A long output may be cut to its last lines, so it repeats the first finding of each kind. */
export class Findings extends Error {
  /** In the order in which they were found. */
  readonly kinds: readonly string[];

  constructor(runSeed: string, findings: ReadonlyMap<string, readonly string[]>) {
    const lines = [...findings].map(([kind, texts]) => `${kind} (${texts.length}): ${texts[0]}`);
    super(`PGQUORUM_TEST_SEED=${runSeed}: ${lines.join('\n')}`);
    this.kinds = [...findings.keys()];
  }
}

const printedOfOneKind = 3;
let runs = 0;

export class Run implements AsyncDisposable {
  readonly cluster: Cluster;
  readonly options: RunOptions;
  readonly choice: Choice;
  /** The places of the nodes that stay for the whole run. */
  readonly initialNodes: readonly number[];
  /** The faults of the workloads. */
  readonly faults: Record<string, Fault> = {};
  /** Gateways that are frozen or cut off, or have bad links. Only clients with `isLoyal` still use them. */
  readonly avoided = new Set<Program>();
  /** True while a fault causes a resync. A resync ignores transaction boundaries, so readers may see partial ones. */
  isCopying = false;
  readonly #seed: string;
  readonly #number = (runs += 1);
  readonly #beganMs = performance.now();
  readonly #collections = new Set<string>();
  readonly #loads: Load[] = [];
  /** For each kind of work, how often it was done, and how often it failed with each code. */
  readonly #work = new Map<string, { done: number; [code: string]: number }>();
  /** For each kind of work or check, the text of each finding. */
  readonly #findings = new Map<string, string[]>();
  readonly #end = new AbortController();
  readonly #loops: Promise<void>[] = [];
  #clients = 0;

  private constructor(cluster: Cluster, options: RunOptions) {
    this.cluster = cluster;
    this.options = options;
    this.#seed = options.seed ?? seed;
    this.choice = new Choice(this.#seed);
    this.initialNodes = cluster.places;
  }

  /** Resolves when each kind of work has been done once. */
  static async start(
    cluster: Cluster,
    workloads: readonly Workload[],
    options: RunOptions = {},
  ): Promise<Run> {
    const run = cluster.use(new Run(cluster, options));
    run.say(`PGQUORUM_TEST_SEED=${run.#seed}; the logs are in ${cluster.folder}`);
    for (const workload of workloads) {
      const load = await workload(run);
      run.#loads.push(load);
      Object.assign(run.faults, load.faults);
    }
    for (const { steps, pauseMs, clients = 1 } of run.#loads)
      for (const [kind, step] of Object.entries(steps)) {
        run.#work.set(kind, { done: 0 });
        for (let at = 0; at < clients; at++)
          run.#loops.push(run.#loop(run.client(at > 0), kind, step, pauseMs));
      }
    await run.goesOn();
    return run;
  }

  get seconds(): number {
    return (performance.now() - this.#beganMs) / 1000;
  }

  /** Returns the name of the collection with this layout, and creates it for the first caller. */
  async collection(layout: Layout): Promise<string> {
    const name = `${layout}_${this.#number}`;
    if (!this.#collections.has(name)) await this.create(name, layouts[layout]);
    return name;
  }

  /** Creates a collection through a gateway. A field of `more` that is undefined gets the default of pgquorum. */
  async create(name: string, more: object): Promise<void> {
    const definition = { dimension: 3, shards: 4, ...this.cluster.requiredFields, ...more };
    await surely(`${name} is created`, () => this.client().api.collections.put(name, definition));
    this.#collections.add(name);
  }

  /**
   * Returns a client behind a simulated load balancer. Most requests go to the client's home gateway, and a retry goes
   * to any gateway. With `isLoyal`, the client prefers its home gateway even while it is frozen or cut off.
   */
  client(isLoyal = false): Client {
    const id = this.#clients++;
    const choice = this.choice.fork(`client ${id}`);
    const { gateways } = this.cluster;
    const url = 'http://balancer';
    const balanced: typeof fetch = (input, init) => {
      const home = gateways[id % gateways.length]!;
      const usable = gateways.filter((candidate) => candidate.isAwake && !this.avoided.has(candidate));
      const isRetry = new Headers(init?.headers).get('idempotency-retry') === 'true';
      const staysHome = (this.avoided.has(home) ? isLoyal : home.isAwake) && !isRetry && choice.chance(90);
      const gateway = staysHome || usable.length === 0 ? home : choice.of(usable);
      return fetch((input as string).replace(url, gateway.url), init);
    };
    return {
      id,
      choice,
      fetch: balanced,
      api: new PgquorumClient({ url, fetch: balanced, deadlineMs: 15_000 }),
    };
  }

  /** Waits until each of these kinds of work has been done `count` more times. */
  async goesOn(kinds: readonly string[] = [...this.#work.keys()], count = 1): Promise<void> {
    const wanted = kinds.map((kind) => this.#work.get(kind)!.done + count);
    let saidAtSeconds = this.seconds;
    await eventually(
      'the clients go on',
      () => {
        const stalled = kinds.filter((kind, at) => this.#work.get(kind)!.done < wanted[at]!);
        if (stalled.length === 0) return true;
        const counts = JSON.stringify(
          Object.fromEntries(stalled.map((kind) => [kind, this.#work.get(kind)])),
        );
        if (this.seconds - saidAtSeconds > 60) {
          this.say(`  still waiting for ${counts}`);
          saidAtSeconds = this.seconds;
        }
        throw new Error(counts);
      },
      longWait,
    );
  }

  /** Injects the faults on one node in the given order, runs `meanwhile`, and ends the faults in reverse order. */
  async under(faults: readonly Fault[], place: number, meanwhile?: () => Promise<unknown>): Promise<void> {
    const { cluster } = this;
    const heals: Heal[] = [];
    for (const fault of faults) {
      const server = cluster.servers[place]!;
      const replicator = cluster.replicators[place]!;
      heals.unshift(await fault({ run: this, cluster, place, server, replicator, choice: this.choice }));
    }
    await meanwhile?.();
    for (const heal of heals) await heal();
  }

  /** Stops the clients, runs the checkers and the checks of the workloads, and fails if there is any finding. */
  async finish(checkers: readonly Checker[], last: readonly Checker[] = []): Promise<void> {
    await this[Symbol.asyncDispose]();
    for (const [kind, counts] of this.#work) this.say(`${kind}: ${JSON.stringify(counts)}`);
    for (const checker of checkers) await this.#check(checker);
    this.say('the nodes are idle');
    await Promise.all(
      this.#loads.map((load) => this.guard(Object.keys(load.steps).join(', '), () => load.check?.())),
    );
    for (const checker of last) await this.#check(checker);
    this.say('the checks have ended');
    if (this.#findings.size > 0) throw new Findings(this.#seed, this.#findings);
  }

  say(text: string): void {
    const line = `${new Date().toISOString().slice(11, 19)} ${this.seconds.toFixed(0).padStart(4)} s  ${text}\n`;
    process.stderr.write(line);
    appendFileSync(join(this.cluster.folder, 'run.log'), line);
  }

  /** Runs `work`. If it throws, the error is recorded as a finding, which fails the run at its end. */
  async guard(kind: string, work: () => unknown): Promise<void> {
    try {
      await work();
    } catch (cause) {
      // `inspect` would print the text of an `expect` error twice, so use only the stack of such an error.
      const text = Object.hasOwn(cause as object, 'matcherResult') ? (cause as Error).stack : inspect(cause);
      const texts = [
        ...(this.#findings.get(kind) ?? []),
        `at ${this.seconds.toFixed(0)} s: ${text!.slice(0, 1500)}`,
      ];
      this.#findings.set(kind, texts);
      if (texts.length <= printedOfOneKind) this.say(`WRONG ${kind}: ${text!.slice(0, 6000)}`);
    }
  }

  /** Like `guard`, for work without which the run cannot go on. If it throws, the run fails at once. */
  async require<T>(kind: string, work: () => Promise<T>): Promise<T> {
    const result = work();
    await this.guard(kind, () => result);
    return result.catch(() => Promise.reject(new Findings(this.#seed, this.#findings)));
  }

  /** Stops the clients after their current steps. */
  async [Symbol.asyncDispose](): Promise<void> {
    this.#end.abort();
    await Promise.all(this.#loops);
  }

  async #check(checker: Checker): Promise<void> {
    const beganSeconds = this.seconds;
    await this.guard(checker.name, () => checker(this));
    if (this.seconds - beganSeconds > 5) this.say(`  ${checker.name} has ended`);
  }

  async #loop(client: Client, kind: string, step: Load['steps'][string], pauseMs: number): Promise<void> {
    const counts = this.#work.get(kind)!;
    const { signal } = this.#end;
    const { slowdown = 1 } = this.options;
    while (!signal.aborted) {
      const beganMs = performance.now();
      await this.guard(kind, async () => {
        const outcome = await step(client).then(
          (isDone) => (isDone ? 'done' : 'not done'),
          (cause: unknown) => {
            if (!isExplained(cause)) throw cause;
            return cause instanceof PgquorumError ? cause.code : (sqlStateOf(cause) ?? 'unreachable');
          },
        );
        counts[outcome] = (counts[outcome] ?? 0) + 1;
      });
      // Pause longer after a slow step, so that a slow machine gets less load.
      const meanMs =
        pauseMs * slowdown + Math.min(2 * (performance.now() - beganMs), 3000) * Math.max(1, slowdown);
      await sleep((meanMs * client.choice.between(50, 150)) / 100, undefined, { signal }).catch(
        () => undefined,
      ); // aborted
    }
  }
}
