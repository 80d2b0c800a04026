/** The command that prints a stream of changes. */
import { command, type Catalog } from '#host/cli/command.ts';
import { integer, text } from '#host/cli/options.ts';
import { dim, oneLine } from '#host/cli/text.ts';

const tail = command({
  use: 'tail <collection>',
  about: 'Print the changes of a collection as they are committed, until Ctrl-C',
  options: {
    from: text('position', 'Continue after this position of an earlier --json output'),
    limit: integer('End after so many changes', 1),
  },
  examples: ['pgquorum tail docs', 'pgquorum tail docs --json'],
  run: async ({ collection, from, limit = Infinity }, cli) => {
    const { client, signal } = cli;
    // Checks first that the gateway answers, because the change stream would retry forever.
    await client.alive();
    from ??= await client.position(collection, { signal });
    cli.note(`waiting for changes of ${collection}`);
    for await (const change of client.changes(collection, { from, signal })) {
      const { committedAt, origin, op, key, row } = change;
      const { id: _, embedding: __, ...columns } = row ?? {};
      const values = Object.keys(columns).length === 0 ? '' : `  ${JSON.stringify(columns)}`;
      await cli.stream(change, () => oneLine(`${dim(committedAt)}  ${origin}  ${op}  ${key}${values}`));
      if (--limit === 0) return;
    }
    signal.throwIfAborted();
  },
});

export const commands: Catalog = {
  Data: [tail],
};
