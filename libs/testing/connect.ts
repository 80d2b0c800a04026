/** Runs a worker of Kafka Connect with some connectors. */
import { mkdirSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { startGuarded } from './guarded-server.ts';

export interface ConnectOptions {
  readonly folder: string;
  /** The folder of the jars (kafka-jars.ts). */
  readonly jars: string;
  readonly brokers: readonly string[];
  /** The content of a properties file for each connector. */
  readonly connectors: readonly string[];
  readonly javaOptions: readonly string[];
}

export interface ConnectWorker extends AsyncDisposable {
  /** The end of its log if the worker or a task has failed, or else null. */
  failure(): string | null;
}

export async function startConnect(options: ConnectOptions): Promise<ConnectWorker> {
  const { folder, jars, brokers, connectors, javaOptions } = options;
  const converter = 'org.apache.kafka.connect.json.JsonConverter';
  const own = [
    `bootstrap.servers=${brokers.join(',')}`,
    `key.converter=${converter}`,
    `value.converter=${converter}`,
    'listeners=http://127.0.0.1:0',
    `offset.storage.file.filename=${join(folder, 'offsets')}`,
    'plugin.discovery=service_load',
  ];
  mkdirSync(folder, { recursive: true });
  const files = [own.join('\n'), ...connectors].map((properties, at) => {
    writeFileSync(join(folder, `${at}.properties`), properties);
    return join(folder, `${at}.properties`);
  });
  const args = [
    ...javaOptions,
    '-cp',
    join(jars, '*'),
    'org.apache.kafka.connect.cli.ConnectStandalone',
    ...files,
  ];
  const worker = await startGuarded({ folder: join(folder, 'worker'), command: 'java', args });
  return {
    failure: () =>
      !worker.running() || /ERROR.*(unrecoverable|Failed)/.test(worker.log())
        ? worker.log().slice(-9000)
        : null,
    [Symbol.asyncDispose]: async () => void (await worker.end('SIGKILL', 10_000)),
  };
}
