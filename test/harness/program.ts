/**
 * A gateway or a replicator of a test cluster. It runs in the process of the test, which is cheap, or as a child
 * process, which can also be killed and frozen. If a child ends although the test did not end it, that counts as a
 * crash.
 */
import { appendFileSync, existsSync, readFileSync } from 'node:fs';
import { setTimeout as sleep } from 'node:timers/promises';
import { settingsTableWith } from '#core/platform/config/settings.ts';
import type { Tuning } from '#core/platform/config/tuning.ts';
import type { Failpoint } from '#core/platform/faults/failpoint.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { readSettings } from '#core/platform/secrets/secrets.ts';
import { features as allFeatures } from '#features/index.ts';
import type { Feature } from '#host/feature.ts';
import { eventually } from '#testing/wait.ts';
import { startReplicator } from '../../apps/replicator/src/embedded.ts';
import { startGateway, type TestGateway } from '../support/gateway-fixture.ts';
import { AppProcess } from './processes.ts';

export type Env = Readonly<Record<string, string>>;

export interface ProgramOptions {
  readonly app: 'gateway' | 'replicator';
  readonly name: string;
  /** Called at each start, because the nodes of the cluster may have changed. */
  readonly env: () => Env;
  readonly tuning?: Partial<Tuning>;
  /** Default: all. */
  readonly features?: readonly Feature[] | undefined;
  readonly logFile: string;
  readonly isChild: boolean;
  /** Starts the child again if it crashes, or if it cannot start because a node is down. */
  readonly isSupervised: boolean;
  /** Runs the program from the build in this folder, instead of the current build. */
  readonly root?: string | undefined;
}

const restartPauseMs = 500;

/** The environment with which a process dies at a failpoint. The faults of the whole run stay. */
export const dyingAt = (point: Failpoint, time = 1): Env => ({
  PGQUORUM_TEST_FAULTS: `${process.env['PGQUORUM_TEST_FAULTS'] ?? ''} failpoint=${point}:${time}`,
});

export class Program {
  readonly name: string;
  /** One description for each crash of the child. If there is any when the cluster ends, the test fails. */
  readonly crashes: string[] = [];
  /** The failpoints at which the program has died. */
  readonly reached = new Set<Failpoint>();
  /** The current or last URL of a gateway. */
  url = '';
  /** The current or last SQL port of a gateway. */
  sqlPort: number | undefined;
  /** False while the program is frozen or not running. */
  isAwake = false;
  readonly #options: ProgramOptions;
  /** Is aborted when the test stops or kills the program. Each start creates a new controller. */
  #run = new AbortController();
  #child: AppProcess | undefined;
  #embedded: Promise<AsyncDisposable> | undefined;
  #gateway: TestGateway | undefined;

  constructor(options: ProgramOptions) {
    this.name = options.name;
    this.#options = options;
  }

  /** The child process that was started last. */
  get process(): AppProcess {
    if (this.#child === undefined) throw new Error(`${this.name} has not been started as a child process`);
    return this.#child;
  }

  get gateway(): TestGateway {
    if (this.#gateway === undefined) throw new Error(`${this.name} is no gateway that runs in this process`);
    return this.#gateway;
  }

  /** Everything that the program has logged, across all restarts. */
  get log(): string {
    const { logFile } = this.#options;
    return (existsSync(logFile) ? readFileSync(logFile, 'utf8') : '') + (this.#gateway?.log.join('') ?? '');
  }

  /**
   * Resolves when the program is ready, or when the test has ended it. `more` and `tuning` are added to its settings
   * for this start only.
   */
  async start(more: Env = {}, tuning: Partial<Tuning> = {}): Promise<void> {
    if (this.isAwake) throw new Error(`${this.name} runs already`);
    const { signal } = (this.#run = new AbortController());
    if (this.#options.isChild) await this.#startChild(more, tuning, signal);
    else await (this.#embedded = this.#startEmbedded(more, { ...this.#options.tuning, ...tuning }));
    this.isAwake = !signal.aborted;
  }

  /** Shuts the program down cleanly. A child process gets SIGTERM, and must exit with code 0. */
  async stop(): Promise<void> {
    const wasAwake = this.isAwake;
    const code = await this.#end('SIGTERM');
    if (wasAwake && code !== 0) throw new Error(this.#describe(`stopped with code ${code}`));
  }

  async kill(): Promise<void> {
    if (this.#embedded !== undefined)
      throw new Error(`${this.name} runs in this process, and cannot be killed`);
    await this.#end('SIGKILL');
  }

  /** Freezes the child or lets it continue. */
  signal(signal: 'SIGSTOP' | 'SIGCONT'): void {
    this.process.signal(signal);
    this.isAwake = signal === 'SIGCONT';
  }

  /**
   * Kills the program, restarts it as a child, and waits until it dies when it reaches the failpoint for the `time`th
   * time. `during` runs meanwhile. The program is not started again.
   */
  async dies(
    point: Failpoint,
    { time = 1, during }: { readonly time?: number; readonly during?: () => Promise<unknown> } = {},
  ): Promise<void> {
    await this.#end('SIGKILL');
    const before = this.log.length;
    const child = this.#spawn(dyingAt(point, time));
    const reached = (): boolean => this.log.includes(`reached failpoint ${point}\n`, before);
    const work = async (): Promise<void> => {
      if (this.#options.app === 'gateway') this.url = (await child.listening()).http;
      this.isAwake = true;
      await during?.();
    };
    const death = async (): Promise<void> => {
      await eventually(`${this.name} reaches ${point}:${time}`, () => child.hasEnded);
      this.isAwake = false;
      if ((await child.endedBy()) !== 'SIGKILL')
        throw new Error(this.#describe(`ended before ${point}:${time}`));
      await eventually(`${this.name} has logged that it reached ${point}`, reached);
    };
    await Promise.all([work(), death()]);
    this.reached.add(point);
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.#end('SIGKILL');
  }

  /** Returns the exit code. */
  async #end(signal: 'SIGKILL' | 'SIGTERM'): Promise<number | null> {
    this.#run.abort();
    this.isAwake = false;
    const embedded = this.#embedded;
    if (embedded === undefined) return (await this.#child?.kill(signal)) ?? null;
    this.#embedded = undefined;
    await (await embedded.catch(() => undefined))?.[Symbol.asyncDispose](); // `start` has thrown that error
    appendFileSync(this.#options.logFile, this.#gateway?.log.join('') ?? '');
    this.#gateway = undefined;
    return 0;
  }

  async #startEmbedded(more: Env, tuning: Partial<Tuning>): Promise<AsyncDisposable> {
    const env = { ...this.#options.env(), ...more };
    const { features = allFeatures } = this.#options;
    const settings = readSettings(settingsTableWith(features), env, { tuning, file: null });
    if (this.#options.app === 'gateway') {
      this.#gateway = await startGateway({
        nodes: settings.nodes!,
        cluster: settings.cluster,
        env,
        tuning,
        features,
      });
      this.url = `http://127.0.0.1:${this.#gateway.gateway.httpPort}`;
      this.sqlPort = this.#gateway.gateway.sqlPort;
      return this.#gateway;
    }
    const write = (line: string): void => appendFileSync(this.#options.logFile, line);
    const loops = await startReplicator(
      settings,
      createLogger({ app: 'replicator', level: settings.logLevel, write }),
      features,
    );
    return { [Symbol.asyncDispose]: () => loops.close() };
  }

  async #startChild(more: Env, tuning: Partial<Tuning>, run: AbortSignal): Promise<void> {
    const { app, isSupervised } = this.#options;
    for (; !run.aborted; await sleep(restartPauseMs)) {
      const child = this.#spawn(more, tuning);
      const started = await child.started();
      if (started !== null) {
        if (app === 'gateway') this.url = `http://127.0.0.1:${started.http}`;
        this.sqlPort = started.sql;
        void this.#watch(child, run);
        return;
      }
      if (run.aborted) return;
      if (!isSupervised) throw new Error(this.#describe('ended while it started'));
    }
  }

  #spawn(more: Env, tuning: Partial<Tuning> = {}): AppProcess {
    const { app, env, logFile, root, features } = this.#options;
    this.#child = new AppProcess(app, env(), logFile, { root, features });
    this.#child.start(more, { ...this.#options.tuning, ...tuning });
    return this.#child;
  }

  async #watch(child: AppProcess, run: AbortSignal): Promise<void> {
    const signal = await child.endedBy();
    if (run.aborted) return;
    this.isAwake = false;
    this.crashes.push(this.#describe(`has crashed (${signal ?? 'without a signal'})`));
    if (this.#options.isSupervised) await this.start();
  }

  #describe(what: string): string {
    return `${this.name} ${what}. Its log ends with:\n${this.log.slice(-3000)}`;
  }
}
