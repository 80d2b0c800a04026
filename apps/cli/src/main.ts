/**
 * The `pgquorum` command. Runs the given command and sets the exit code: 0 success, 1 failure, 2 wrong usage, 3 not
 * reached in time.
 */
import { isPgquorumError } from '#core/platform/errors/error.ts';
import { isNodeNewEnough } from '#core/platform/node-version.ts';
import type { Command } from './command.ts';

const commands: readonly Command[] = [
  {
    name: 'up',
    about: 'runs nodes, replicators and a gateway until Ctrl-C; this is the default command',
    usage: '',
    load: async () => (await import('./commands/up.ts')).up,
  },
  {
    name: 'status',
    about: 'prints the health of the cluster: each problem with its time, its cause and the next step',
    usage: '[--json]',
    load: async () => (await import('./commands/status.ts')).status,
  },
  {
    name: 'doctor',
    about: 'checks whether the databases can be nodes, and prints how to correct each problem',
    usage: '[--json]',
    load: async () => (await import('./commands/doctor.ts')).doctor,
  },
  {
    name: 'backup',
    about: 'makes a backup of all or some collections; `list`, `verify` and `schedule` manage backups',
    usage:
      '[--collection <name>]... [--target <place>] [--json]\n' +
      'pgquorum backup list [--target <place>] [--json]\n' +
      'pgquorum backup schedule [--every <time> --keep <number or time>... [--target <place>]\n' +
      '  [--verify off|files|restore] | --off --yes] [--json]\n' +
      'pgquorum backup verify [<id>] [--restore] [--target <place>] [--json]',
    load: async () => (await import('./commands/backup.ts')).backup,
  },
  {
    name: 'restore',
    about: 'restores a backup, to its newest state or to a moment; it asks before it overwrites rows',
    usage:
      "[--to '<time>' | --to '10 minutes ago' | --to snapshot] [--collection <name>]... [--as <name>] " +
      '[--backup <id>] [--target <place>] [--dry-run] [--yes] [--json]',
    load: async () => (await import('./commands/restore.ts')).restore,
  },
  {
    name: 'leases',
    about: 'lists the leases that are held',
    usage: '[--prefix <text>] [--json]',
    load: async () => (await import('./commands/leases.ts')).leases,
  },
  {
    name: 'lease',
    about: 'runs a command while it holds a lease, and ends the command if it loses the lease',
    usage:
      'run <resource> [--holder <name>] [--ttl-ms <ms>] [--wait-ms <ms> | --no-wait] [--json] -- <command>',
    load: async () => (await import('./commands/lease-run.ts')).leaseRun,
  },
  {
    name: 'migrate',
    about: 'creates or updates the schema pgquorum on every node; every start also does this',
    usage: '',
    load: async () => (await import('./commands/migrate.ts')).migrateNodes,
  },
  {
    name: 'uninstall',
    about: 'compares all nodes, removes pgquorum from them, and leaves plain tables',
    usage: '(--dry-run | --yes | --cancel) [--force] [--wait-ms <ms>] [--json]',
    load: async () => (await import('./commands/uninstall.ts')).uninstallCluster,
  },
  {
    name: 'dump-schema',
    about: 'prints the schema pgquorum as SQL, from a temporary server (for test/schema.sql)',
    usage: '',
    load: async () => (await import('./commands/dump-schema.ts')).dumpSchema,
  },
];

/** The help of one command. */
const commandHelp = ({ name, usage, about }: Command): string =>
  `pgquorum ${name}${usage === '' ? '' : ` ${usage}`}\n\n  ${about}\n`;

/** All commands and settings. */
async function generalHelp(): Promise<string> {
  // Loading the settings takes longer than everything else that prints help.
  const { describeSettings } = await import('#core/platform/config/settings.ts');
  const lines = [
    'pgquorum <command>',
    '',
    ...commands.map((one) => `  ${one.name.padEnd(14)}${one.about}`),
    '',
    'Settings, from the environment or from pgquorum.yaml (the environment wins):',
    ...describeSettings().map((line) => `  ${line}`),
  ];
  return `${lines.join('\n')}\n`;
}

/**
 * scripts/run.mjs starts this program with a channel, which closes if the script is killed. Whoever killed it meant
 * this process. `up` first stops its servers.
 */
function endWithParent(command: string): void {
  if (process.send === undefined) return;
  const end = (): void => void process.kill(process.pid, command === 'up' ? 'SIGTERM' : 'SIGKILL');
  if (!process.connected) end();
  process.once('disconnect', end);
  process.channel?.unref();
}

async function main(args: readonly string[]): Promise<number> {
  const [name = 'up', ...rest] = args;
  endWithParent(name);
  const isHelp = ['help', '--help', '-h'].includes(name);
  const asked = isHelp ? rest[0] : name;
  const command = commands.find((one) => one.name === asked);
  if (command === undefined && asked !== undefined) {
    process.stderr.write(`pgquorum has no command ${asked}; pgquorum help lists all commands
`);
    return 2;
  }
  // The arguments after `--` belong to another program.
  const own = rest.includes('--') ? rest.slice(0, rest.indexOf('--')) : rest;
  if (command !== undefined && !isHelp && !own.includes('--help')) return (await command.load())(rest);
  process.stdout.write(command === undefined ? await generalHelp() : commandHelp(command));
  return 0;
}

if (isNodeNewEnough())
  try {
    process.exitCode = await main(process.argv.slice(2));
  } catch (cause) {
    process.exitCode = 1;
    if (isPgquorumError(cause)) process.stderr.write(`pgquorum: ${cause.detail}\n`);
    else process.stderr.write(`pgquorum: ${(cause as Error).stack ?? String(cause)}\n`);
  }
