/** The commands that print a stream of changes, and that manage table topics. */
import type { TableTopic } from '../../client/index.ts';
import { command, type Catalog } from '#host/cli/command.ts';
import { choice, integer, text } from '#host/cli/options.ts';
import { counted, dim, oneLine } from '#host/cli/text.ts';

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

const on = command({
  use: 'on <collection>',
  about: 'Publish all rows of a collection to a compacted topic, and keep it equal',
  details: 'For a collection that has its topic already, this starts a comparison.',
  options: {
    format: choice('Whether messages have a schema, as Kafka Connect needs it (default: debezium-schema)', [
      'debezium',
      'debezium-schema',
    ]),
    partitions: integer('The number of partitions, which cannot change later (default: 1)', 1),
  },
  examples: ['pgquorum topics on docs', 'pgquorum topics on docs --format debezium --partitions 4'],
  run: async ({ collection, format, partitions }, cli) => {
    const made = await cli.client.tableTopics.set(collection, { format, partitions });
    cli.print(made, `${made.collection} is published to ${made.topic}\nHow far it is: pgquorum topics`);
  },
});

const off = command({
  use: 'off <collection>',
  about: 'Stop publishing a collection; its topic stays in Kafka',
  examples: ['pgquorum topics off docs'],
  run: async ({ collection }, cli) => {
    await cli.client.tableTopics.delete(collection);
    cli.print({ collection }, `${collection} is not published; a topic that it had stays in Kafka`);
  },
});

function comparisonText({ comparison, lastComparison: last }: TableTopic): string | undefined {
  if (comparison !== undefined)
    return `due for ${Math.round(comparison.dueForMs / 1000)} s: ${comparison.cause}`;
  return last && `${last.endedAt}, ${counted(last.differences, 'difference')}`;
}

const topics = command({
  use: 'topics',
  about: 'List the table topics, from which Kafka sinks keep a copy',
  commands: [on, off],
  examples: ['pgquorum topics', 'pgquorum topics on docs'],
  run: async (_, cli) =>
    cli.list(
      { items: await cli.client.tableTopics.list() },
      {
        TOPIC: ({ topic }) => topic,
        STATE: ({ state }) => state,
        LAG: ({ lagMs }) => (lagMs === undefined ? undefined : `${lagMs} ms`),
        WAITING: ({ waitingRows }) => waitingRows,
        SOURCES: ({ sources }) => sources.join(', '),
        COMPARISON: comparisonText,
        PROBLEM: ({ problem }) => problem,
      },
      'No collection has a table topic. Switch one on with: pgquorum topics on <collection>',
    ),
});

export const commands: Catalog = {
  Data: [tail],
  Cluster: [topics],
};
