/** The commands that prepare a cluster, and those that write pgquorum.yaml. */
import { command, group } from '#host/cli/command.ts';
import { option, readIndirect, readPair, repeated, text } from '#host/cli/options.ts';

export const init = command({
  use: 'init',
  about: 'Set up a cluster on your own databases',
  details:
    'It asks for the databases, checks them and pg_dump, and writes pgquorum.yaml and one script for each server. ' +
    'It changes no database, unless it may run the scripts as an administrator. The role and the database of an ' +
    'address need not exist yet. The exit code is 1 while a database is not ready.',
  options: {
    node: repeated(
      option('name=url', 'A database, instead of the questions; the URL may be @file', readPair),
    ),
    zone: repeated(option('name=zone', 'The zone of a node', readPair)),
    admin: repeated(
      option(
        'url',
        "Run a server's script as this administrator; the URL may be @file, and is not stored",
        readIndirect,
      ),
    ),
    role: text('name', 'The role that owns your tables: the scripts then also prepare for its migrations'),
  },
  destroys: true,
  examples: [
    'pgquorum init',
    'pgquorum init --node berlin=@berlin.url --node tokyo=@tokyo.url --zone tokyo=asia',
    'pgquorum init --node berlin=@berlin.url --admin @berlin-admin.url',
  ],
  run: async ({ node, zone, role, admin }, cli) =>
    (await import('../setup/init.ts')).init({ node, zone, role, admin }, cli),
});

const load = () => import('../setup/keys.ts');

export const keys = group('keys', 'List, create and revoke the API keys in pgquorum.yaml', [
  command({
    use: 'list',
    about: 'List the keys in the settings, with their rights',
    examples: ['pgquorum keys'],
    run: async (_, cli) => (await load()).listKeys(cli),
  }),
  command({
    use: 'create <name>',
    about: 'Create a key, and show it once',
    details:
      'The settings store only its digest. Gateways accept the key within seconds. With --tenant, the key is bound ' +
      'to that tenant.',
    options: {
      grant: repeated(
        text('grant', 'What it may do, as in vectors:read+vectors:write@docs; default: everything'),
      ),
    },
    examples: [
      'pgquorum keys create admin',
      'pgquorum keys create search --grant vectors:read@docs',
      'pgquorum keys create acme --tenant acme',
    ],
    run: async ({ name, grant }, cli) => (await load()).createKey(name, grant, cli),
  }),
  command({
    use: 'revoke <name>',
    about: 'Remove a key from the settings',
    details: 'Gateways refuse the key within seconds.',
    destroys: true,
    examples: ['pgquorum keys revoke search'],
    run: async ({ name }, cli) => (await load()).revokeKey(name, cli),
  }),
]);
