/** The commands that work on the databases themselves, without a gateway. Their code is in direct/. */
import { command } from '#host/cli/command.ts';
import { flag, integer, text } from '#host/cli/options.ts';

export const doctor = command({
  use: 'doctor',
  about: 'Check whether the databases can be nodes, and show how to correct each problem',
  details: 'It changes nothing and needs no gateway. The exit code is 1 if it finds an error.',
  examples: ['pgquorum doctor'],
  run: async (_, cli) => (await import('../direct/doctor.ts')).doctor(cli),
});

export const migrate = command({
  use: 'migrate [command...]',
  about: 'Close the other nodes once for a long migration, or migrate while a node is down',
  details:
    'Write -- before the command, and name the node to which it connects. Meanwhile writers on the other nodes wait. ' +
    'The exit code is that of the command. This needs the URLs of all nodes, in PGQUORUM_NODES or pgquorum.yaml, and ' +
    'no gateway. Without a command it updates the schema pgquorum on every node, as every start does.',
  options: {
    node: text('name', 'The node to which the command connects (default: the present schema node)'),
    without: text('nodes', 'Go on although these nodes are down (with commas between them)'),
    merge: text('rows', 'If a table with rows on several nodes gets a key: keep all, or only:<node>'),
    waitMs: integer(
      'How long to wait for transactions and for changes that are on their way (default: a minute)',
    ),
  },
  examples: ['pgquorum migrate --node eu -- python manage.py migrate', 'pgquorum migrate'],
  run: async ({ command: words, node, without, merge, waitMs = 60_000 }, cli) => {
    const direct = await import('../direct/migrate.ts');
    if (words.length === 0) return direct.migrateNodes(cli);
    return direct.runMigration(words, { node, without: without?.split(',') ?? [], merge, waitMs }, cli);
  },
});

export const preparePgUpgrade = command({
  use: 'prepare-pg-upgrade <node>',
  about: 'Close a node to writes and drop its slots, so that pg_upgrade needs no resync',
  details:
    'The other nodes first get all its changes. Its replicator opens it again when the new server runs. This needs ' +
    'all databases, and no gateway. The exit code is 1 if slots or prepared transactions of others are in the way.',
  options: {
    cancel: flag('Open the node again without an upgrade'),
    waitMs: integer(
      'How long to wait for transactions and for changes that are on their way (default: a minute)',
    ),
  },
  examples: ['pgquorum prepare-pg-upgrade n1', 'pgquorum prepare-pg-upgrade n1 --cancel'],
  run: async ({ node, cancel, waitMs = 60_000 }, cli) =>
    (await import('../direct/pg-upgrade.ts')).prepareNode({ node, cancel, waitMs }, cli),
});

export const dumpSchema = command({
  use: 'dump-schema',
  about: 'Print the schema pgquorum as SQL, from a temporary server',
  hidden: true,
  examples: ['pgquorum dump-schema'],
  run: async () =>
    void process.stdout.write(await (await import('../direct/dump-schema.ts')).dumpMigratedSchema()),
});
