import { command } from '../command.ts';

export const status = command({
  use: 'status',
  about: 'Show the health of the cluster, with the cause and the next step for each problem',
  examples: ['pgquorum status'],
  run: async (_, cli) => (await import('../direct/status.ts')).status(cli),
});
