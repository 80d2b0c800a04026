import { command } from '../command.ts';

export const up = command({
  use: 'up',
  about: 'Run nodes, replicators and a gateway until Ctrl-C',
  details:
    'It starts three embedded nodes, whose data stays in .pgquorum/. If PGQUORUM_NODES is set, it uses these ' +
    'databases instead.',
  serves: true,
  examples: ['pgquorum up', 'PGQUORUM_HTTP_PORT=9000 pgquorum up'],
  run: async () => (await import('../supervisor/up.ts')).up(),
});
