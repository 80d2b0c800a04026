/** The commands that start and stop processes. */
import { join } from 'node:path';
import { pathToFileURL } from 'node:url';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { command } from '#host/cli/command.ts';
import { usageError } from '#host/cli/exit.ts';
import { flag, integer, option, text } from '#host/cli/options.ts';

function readZoneBrokers(input: string) {
  if (!/^[^:,]+:\d+,[^:,]+:\d+$/.test(input)) throw new Error('write host:port,host:port');
  return input.split(',').map((address, at) => {
    const [host, port] = address.split(':') as [string, string];
    return { zone: `z${at + 2}`, host, port: Number(port), advertisedPort: Number(port) };
  });
}

export const up = command({
  use: 'up',
  about: 'Run nodes, replicators and a gateway until Ctrl-C',
  details:
    'It starts embedded nodes in three zones, whose data stays in .pgquorum/. If PGQUORUM_NODES is set, it uses ' +
    'these databases instead.',
  options: {
    nodes: integer('How many embedded nodes (default: 3, or as many as the data folder has)', 3, 12),
    kafka: flag(
      'Also run a Kafka broker, and replicate through it. It needs Java 25, and Maven for one download',
    ),
    localModel: flag('Also serve small models that embed texts and rerank matches, for a trial'),
    modelFolder: text('folder', 'Read these models from this folder, and not from the model hub'),
    forTests: flag('For fixtures: use free ports and a temporary folder, and stop at the end of the input'),
    forwardFrom: integer(
      'With --for-tests: open HTTP, gRPC, SQL and the nodes on all addresses, from this port on',
      1,
      65_000,
    ),
    zoneBrokers: option(
      'a,b',
      "With --for-tests: Kafka's listeners for z2 and z3, which advertise the same port of 127.0.0.1",
      readZoneBrokers,
    ),
  },
  serves: true,
  examples: [
    'pgquorum up',
    'pgquorum up --kafka',
    'pgquorum up --local-model',
    'pgquorum up --nodes 6',
    'PGQUORUM_HTTP_PORT=9000 pgquorum up',
  ],
  run: async ({ nodes, kafka, localModel, modelFolder: folder, forTests: isForTests, ...ofTests }, cli) => {
    const { forwardFrom, zoneBrokers } = ofTests;
    if (!isForTests && (forwardFrom ?? zoneBrokers) !== undefined)
      throw usageError('--forward-from and --zone-brokers need --for-tests');
    const forTests = isForTests ? { forwardFrom, zoneListeners: zoneBrokers ?? [] } : undefined;
    const model = localModel || folder !== undefined ? { folder } : undefined;
    return (await import('../supervisor/up.ts')).up({
      nodes,
      model,
      kafka,
      forTests,
      isJson: cli.options.json,
    });
  },
});

export const down = command({
  use: 'down',
  about: 'Stop the `up` of this data folder, and wait for its end',
  details: 'After a crash it stops the processes that are left. The data stays.',
  examples: ['pgquorum down'],
  run: async (_, cli) => (await import('../supervisor/down.ts')).down(cli),
});

/** Runs the gateway or the replicator in this process. That application handles signals and sets the exit code. */
const become = async (app: 'gateway' | 'replicator'): Promise<void> =>
  void (await import(pathToFileURL(join(projectRoot, 'dist/apps', app, 'src/main.js')).href));

export const gateway = command({
  use: 'gateway',
  about: 'Run one gateway in the foreground',
  details:
    'It serves HTTP, gRPC and the console, and logs lines of JSON. SIGTERM and SIGINT stop it in good order.',
  serves: true,
  examples: ['pgquorum gateway'],
  run: () => become('gateway'),
});

export const replicator = command({
  use: 'replicator',
  about: 'Run one replicator in the foreground',
  details:
    'It serves all nodes, or those in PGQUORUM_REPLICATOR_NODES, and logs lines of JSON. SIGTERM and SIGINT stop ' +
    'it in good order.',
  serves: true,
  examples: ['pgquorum replicator', 'PGQUORUM_REPLICATOR_NODES=berlin pgquorum replicator'],
  run: () => become('replicator'),
});
