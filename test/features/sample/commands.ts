/** The command line loads this file at each start. So it imports only types, and files of libs/host/cli. */
import { command, type Catalog } from '#host/cli/command.ts';
import type { Counts } from './count.pg.ts';

const largeObjects = command({
  use: 'large-objects',
  about: 'Show the last count of large objects',
  examples: ['pgquorum large-objects'],
  // In a real feature, `cli.client` also has a generated method for each operation of contract.ts.
  async run(_given, cli) {
    const { items } = await cli.client.jobs.list({ kind: 'count-large-objects', state: 'done', limit: 1 });
    const counts = (items[0]?.result ?? {}) as Counts;
    const lines = Object.entries(counts).map(([node, count]) => `${node}: ${count}`);
    cli.print(counts, lines.join('\n') || 'Nothing was counted yet.');
  },
});

/** By section of the help. */
export const commands: Catalog = { Cluster: [largeObjects] };
