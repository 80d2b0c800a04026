import type { Feature } from '#host/feature.ts';
import { commands } from './commands.ts';

export const attach: Feature = {
  name: 'attach',
  contract: () => import('./contract.ts'),
  commands,
  gateway: () => import('./gateway/module.ts'),
  replicator: () => import('./replicator.ts'),
};
