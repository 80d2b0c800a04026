/** The commands that show and move the writer. */
import type { ClusterWriter } from '../../../../libs/client/index.ts';
import type { Cli } from '../cli.ts';
import { command } from '../command.ts';

function show(cli: Cli, now: ClusterWriter): void {
  const { node, open, since, movesTo, waitsFor, order } = now;
  const lines = [
    node === null
      ? 'no node is the writer'
      : `${node} is the writer since ${since}${open ? '' : ', but is not open'}`,
    movesTo && `it moves to ${movesTo}`,
    waitsFor && `it waits: ${waitsFor}`,
    order.length > 0 && `preferred after a failure: ${order.join(', ')}`,
  ];
  cli.print(now, lines.filter(Boolean).join('\n'));
}

const move = command({
  use: 'move <node>',
  about: 'Make another node the writer',
  examples: ['pgquorum writer move n2'],
  run: async ({ node }, cli) => show(cli, await cli.client.cluster.moveWriter({ to: node })),
});

const order = command({
  use: 'order [nodes...]',
  about: 'Name the nodes that are preferred when the writer fails, the best one first',
  examples: ['pgquorum writer order n2 n1'],
  run: async ({ nodes }, cli) => show(cli, await cli.client.cluster.setWriterOrder({ order: nodes })),
});

export const writer = command({
  use: 'writer',
  about: 'Show the node that is the writer',
  commands: [move, order],
  examples: ['pgquorum writer', 'pgquorum writer move n2'],
  run: async (_, cli) => show(cli, await cli.client.cluster.writer()),
});
