/**
 * The Kafka broker of `pgquorum up --kafka`. Its topics and its port are stored in the data folder, so every later
 * start of that folder runs it again.
 */
import { existsSync, readFileSync, renameSync, writeFileSync } from 'node:fs';
import { connect } from 'node:net';
import { join } from 'node:path';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { until } from '#core/platform/loops.ts';
import type { DataFolder } from '#local-cluster/data-folder.ts';
import {
  brokerArguments,
  javaProblem,
  kafkaJars,
  prepareBroker,
  type BrokerConfig,
} from '#local-cluster/kafka.ts';
import type { ZoneListener } from '#local-cluster/links.ts';
import { freePorts, portOr } from '#local-cluster/ports.ts';
import { CommandError } from '#host/cli/exit.ts';
import { SupervisedChild } from './child.ts';
import type { LogEntry } from './log.ts';

const stopMsMax = 30_000;
/** If the broker fails this often before it was ever ready, give up. */
const failuresMax = 3;
/** The exit code of Java after SIGTERM. */
const stoppedCode = 143;

export interface BrokerOptions {
  readonly folder: DataFolder;
  /** The zones that reach the broker through a proxy. */
  readonly farZones: readonly string[];
  readonly print: (line: string) => void;
  readonly signal: AbortSignal;
  /** Called when the process starts or ends, with its pid if it runs. */
  readonly onChange: (pids: readonly number[]) => void;
}

const portFileOf = (folder: DataFolder): string => join(folder.kafka, 'port');

export const hasBroker = (folder: DataFolder): boolean => existsSync(portFileOf(folder));

export class EmbeddedBroker {
  readonly zoneListeners: readonly ZoneListener[];
  readonly #options: BrokerOptions;
  readonly #config: BrokerConfig;
  readonly #child: SupervisedChild;

  /** Downloads Kafka and formats its storage if necessary. Throws if this machine cannot run it. */
  static async prepare(options: BrokerOptions): Promise<EmbeddedBroker> {
    const { folder, farZones, print, signal } = options;
    const jars = await findJars(options);
    const before = hasBroker(folder) ? Number(readFileSync(portFileOf(folder), 'utf8')) : 0;
    const port = await portOr(before);
    if (before !== 0 && port !== before) print(`port ${before} is in use: Kafka listens on port ${port}`);
    const free = (await freePorts(2 + 2 * farZones.length)).filter((other) => other !== port);
    const zoneListeners = farZones.map((zone) => ({
      zone,
      host: '127.0.0.1',
      port: free.pop()!,
      advertisedPort: free.pop()!,
    }));
    const listeners = Object.fromEntries(
      zoneListeners.map((listener) => [listener.zone.toUpperCase(), listener]),
    );
    const config = { folder: folder.kafka, jars, port, controllerPort: free.pop()!, listeners };
    await prepareBroker(config, signal);
    return new EmbeddedBroker(options, config, zoneListeners);
  }

  private constructor(options: BrokerOptions, config: BrokerConfig, zoneListeners: readonly ZoneListener[]) {
    this.zoneListeners = zoneListeners;
    this.#options = options;
    this.#config = config;
    this.#child = new SupervisedChild({
      name: 'kafka',
      entry: { program: 'java', cwd: config.folder, stoppedCode, readLogLine },
      args: brokerArguments(config),
      logFile: join(options.folder.logs, 'kafka.log'),
      print: options.print,
      onChange: () => options.onChange(this.#child.pid === undefined ? [] : [this.#child.pid]),
    });
  }

  get brokers(): string[] {
    return [`127.0.0.1:${this.#config.port}`];
  }

  /** Starts the process. It is restarted whenever it ends, until `stop`. */
  start(): Promise<void> {
    return this.#child.start();
  }

  /** Waits until the broker serves clients, or until the signal aborts. It opens its port only when it can serve. */
  async waitUntilReady(): Promise<void> {
    const { folder, signal } = this.#options;
    const { port } = this.#config;
    const isReady = (): Promise<boolean> => {
      const { failures, lastError } = this.#child;
      if (failures >= failuresMax)
        throw new PgquorumError('embedded_failed', `Kafka crashed ${failures} times: ${lastError}`);
      return accepts(port);
    };
    if (!(await until(isReady, { everyMs: 100, stop: signal }))) return;
    // Written last, so that a broker that has never worked does not bind the data folder to Kafka.
    writeFileSync(`${portFileOf(folder)}.new`, String(port), { flush: true });
    renameSync(`${portFileOf(folder)}.new`, portFileOf(folder));
  }

  /** Returns whether the broker has stopped in good order. */
  stop(): Promise<boolean> {
    return this.#child.stop(stopMsMax);
  }
}

async function findJars({ folder, print, signal }: BrokerOptions): Promise<string> {
  let reason = await javaProblem();
  if (reason === undefined) {
    const found = await kafkaJars({ print, signal });
    if (found.kind === 'available') return found.jars;
    reason = found.reason;
  }
  const hint = hasBroker(folder)
    ? `The cluster in ${folder.root} replicates through Kafka. Install what is missing, and start again.`
    : 'Install what is missing, or start without --kafka: the nodes then read the WAL of each other.';
  throw new CommandError('embedded_failed', reason, { hint });
}

const accepts = (port: number): Promise<boolean> =>
  new Promise((resolve) => {
    const socket = connect(port, '127.0.0.1', () => {
      socket.destroy();
      resolve(true);
    });
    socket.once('error', () => resolve(false));
  });

/** Kafka logs much. The user sees only its errors, and those of Java. */
function readLogLine(line: string): LogEntry | undefined {
  const text = /^(?:\S+ \S+ (?:ERROR|FATAL)|Error:?|Exception) (.*)/.exec(line)?.[1];
  return text === undefined ? undefined : { level: 'error', text };
}
