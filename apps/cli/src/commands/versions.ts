/** The commands with which an operator monitors and finishes an upgrade of pgquorum, or moves to Kafka. */
import { upgradeOf } from '#core/nodes/versions/versions.ts';
import { command } from '#host/cli/command.ts';
import { agoText, upgradeText } from '#host/cli/text.ts';

const raise = command({
  use: 'raise',
  about: 'End an upgrade: raise the cluster version, so that the new release may use all its features',
  details:
    'It is refused while an older gateway or replicator runs. Afterwards the older release cannot start.',
  destroys: true,
  examples: ['pgquorum versions raise'],
  run: async (_, cli) => {
    await cli.confirm('Afterwards there is no way back to the older release.');
    const found = await cli.client.cluster.raiseVersion();
    cli.print(found, `the cluster has version ${found.clusterVersion}`);
  },
});

export const versions = command({
  use: 'versions',
  about: 'Show the cluster version, and the release of each gateway and replicator',
  commands: [raise],
  examples: ['pgquorum versions', 'pgquorum versions raise'],
  run: async (_, cli) => {
    const found = await cli.client.cluster.versions();
    const upgrade = upgradeOf(found);
    const table = cli.table(
      found.processes,
      {
        PROCESS: (instance) => instance.application,
        HOST: (instance) => instance.host,
        PID: (instance) => instance.pid,
        RELEASE: (instance) => instance.release,
        VERSION: (instance) => instance.version,
        STARTED: (instance) => agoText(instance.startedAt),
      },
      'no process has reported yet',
    );
    const lines = [
      upgrade ? upgradeText(upgrade) : `the cluster has version ${found.clusterVersion}`,
      table,
      ...found.unreachable.map((name) => `node ${name} cannot be reached, so processes may be missing`),
    ];
    cli.print(found, lines.join('\n'));
  },
});

export const moveToKafka = command({
  use: 'move-to-kafka',
  about: 'Decide to move the change log from the WAL to Kafka, while writes go on',
  details:
    'Afterwards restart the replicators, and then the gateways, with PGQUORUM_KAFKA_BROKERS. There is no way back.',
  destroys: true,
  examples: ['pgquorum move-to-kafka'],
  run: async (_, cli) => {
    await cli.confirm('A cluster cannot move back from Kafka to the WAL.');
    await cli.client.cluster.moveToKafka();
    cli.print(
      { log: 'kafka' },
      'the cluster has decided to use Kafka\n' +
        'restart the replicators that lack PGQUORUM_KAFKA_BROKERS with that setting, and then such gateways\n' +
        'from the first restart on, pgquorum status reports the move until it has ended',
    );
  },
});
