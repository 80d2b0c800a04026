import type { Feature } from '#host/feature.ts';
import { commands } from './commands.ts';
import { settings } from './settings.ts';

export const changeStreams: Feature = {
  name: 'change-streams',
  settings,
  contract: () => import('./contract.ts'),
  commands,
  gateway: () => import('./gateway/module.ts'),
  replicator: () => import('./replicator.ts'),
  health: () => import('./health.ts'),
};
