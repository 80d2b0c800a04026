import { connect } from '#core/postgres/connect.pg.ts';
import { migrate } from '#core/postgres/migrate.pg.ts';
import type { Cli } from '../cli.ts';
import { nodesOf } from './cluster.ts';

export async function migrateNodes(cli: Cli): Promise<void> {
  for (const node of await nodesOf(cli.settings)) {
    const client = await connect(node, { application: 'pgquorum migrate' });
    try {
      const applied = await migrate(client);
      const text = applied.length === 0 ? 'up to date' : `applied ${applied.join(', ')}`;
      cli.print({ node: node.name, applied }, `${node.name}: ${text}`);
    } finally {
      await client.end();
    }
  }
}
