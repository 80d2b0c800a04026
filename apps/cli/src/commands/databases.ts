/** The commands that work on the databases themselves, without a gateway. Their code is in direct/. */
import { command } from '../command.ts';
import { usageError } from '../exit.ts';
import { flag, integer } from '../options.ts';

export const doctor = command({
  use: 'doctor',
  about: 'Check whether the databases can be nodes, and show how to correct each problem',
  details: 'It changes nothing and needs no gateway. The exit code is 1 if it finds an error.',
  examples: ['pgquorum doctor'],
  run: async (_, cli) => (await import('../direct/doctor.ts')).doctor(cli),
});

export const migrate = command({
  use: 'migrate',
  about: 'Create or update the schema pgquorum on every node',
  details: 'Every start does this too.',
  examples: ['pgquorum migrate'],
  run: async (_, cli) => (await import('../direct/migrate.ts')).migrateNodes(cli),
});

export const uninstall = command({
  use: 'uninstall',
  about: 'Compare all nodes, remove pgquorum from them, and leave plain tables',
  options: {
    dryRun: flag('Show what would happen, and change nothing'),
    cancel: flag('Open the nodes to writes again, after an uninstall that did not finish'),
    force: flag('Do not compare the nodes: each keeps the rows that it has'),
    waitMs: integer('How long to wait for changes that are on their way'),
  },
  destroys: true,
  examples: ['pgquorum uninstall --dry-run', 'pgquorum uninstall --yes'],
  run: async ({ dryRun, cancel, force, waitMs }, cli) => {
    if ([dryRun, cancel, cli.options.yes].filter(Boolean).length > 1)
      throw usageError('--dry-run, --cancel and --yes exclude each other');
    if (cancel && force) throw usageError('--cancel cannot be forced');
    if (!dryRun && !cancel)
      await cli.confirm('This ends replication for good. --dry-run shows what would happen.');
    return (await import('../direct/uninstall.ts')).uninstallCluster({ dryRun, cancel, force, waitMs }, cli);
  },
});

export const dumpSchema = command({
  use: 'dump-schema',
  about: 'Print the schema pgquorum as SQL, from a temporary server',
  hidden: true,
  examples: ['pgquorum dump-schema'],
  run: async () =>
    void process.stdout.write(await (await import('../direct/dump-schema.ts')).dumpMigratedSchema()),
});
