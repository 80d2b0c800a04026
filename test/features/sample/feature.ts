/**
 * A sample feature to copy: docs/internals/features.md. It counts the large objects of the nodes.
 *
 * Every program loads this file at its start. So it imports only the settings and the commands, and the rest later.
 */
import type { Feature } from '#host/feature.ts';
import { commands } from './commands.ts';
import { settings } from './settings.ts';

export const sample: Feature = {
  name: 'sample',
  settings,
  contract: () => import('./contract.ts'),
  commands,
  gateway: () => import('./gateway/module.ts'),
  replicator: () => import('./replicator.ts'),
  health: () => import('./health.ts'),
};
