/** The commands that turn the replication of schema changes on and off. */
import type { Cli } from '#host/cli/cli.ts';
import { command, group } from '#host/cli/command.ts';
import { required, text } from '#host/cli/options.ts';

type SchemaChanges = Awaited<ReturnType<Cli['client']['replication']['schemaChanges']>>;

function show(found: SchemaChanges, cli: Cli): void {
  const { schemas, node, nodes } = found;
  const headline =
    schemas.length === 0
      ? 'Schema changes are not replicated.'
      : `Changes of schema ${schemas.join(', ')} are replicated. ` +
        (node === null ? 'The next change chooses the schema node.' : `The schema node is ${node}.`);
  const table = cli.table(
    nodes,
    {
      NODE: (member) => member.name,
      ROLE: (member) => member.migrationRole ?? 'no event triggers',
      CHANGES: (member) => String(member.number),
      NOTE: (member) => (member.isClosed ? 'closed for a migration' : ''),
    },
    'No node answers.',
  );
  cli.print(found, `${headline}\n\n${table}`);
}

const list = command({
  use: 'list',
  about: 'Show the replicated schemas, the schema node, and how far each node is',
  examples: ['pgquorum schema-changes'],
  run: async (_, cli) => show(await cli.client.replication.schemaChanges(), cli),
});

const script = command({
  use: 'script',
  about: 'Print the SQL that a superuser runs once on each node',
  options: {
    role: required(text('name', 'The role that owns your tables and runs your migrations')),
    ownRole: text('name', 'The role as which pgquorum logs in (default: pgquorum)'),
  },
  examples: ['pgquorum schema-changes script --role app'],
  run: async ({ role, ownRole = 'pgquorum' }, cli) => {
    const { schemaChangeScript } = await import('#core/ddl/changes/script.ts');
    const sql = schemaChangeScript({ ownRole, migrationRole: role });
    cli.print({ sql }, sql);
  },
});

const on = command({
  use: 'on <schemas...>',
  about: 'Replicate the changes of these schemas',
  options: { node: text('name', 'The first schema node (default: the oldest node)') },
  examples: ['pgquorum schema-changes on public'],
  run: async ({ schemas, node }, cli) =>
    show(await cli.client.replication.replicateSchemaChanges({ schemas, node }), cli),
});

const move = command({
  use: 'move <node>',
  about: 'Make another node the schema node, for example before you stop the present one',
  examples: ['pgquorum schema-changes move us'],
  run: async ({ node }, cli) => show(await cli.client.replication.replicateSchemaChanges({ node }), cli),
});

const off = command({
  use: 'off',
  about: 'Stop replicating schema changes; the tables stay collections',
  destroys: true,
  examples: ['pgquorum schema-changes off'],
  run: async (_, cli) => {
    await cli.confirm('From now on every node accepts schema changes, and keeps them to itself.');
    await cli.client.replication.stopSchemaChanges();
    cli.print({ schemas: [] }, 'Schema changes are not replicated.');
  },
});

export const schemaChanges = group('schema-changes', 'Replicate what your migration tool does', [
  list,
  script,
  on,
  move,
  off,
]);
