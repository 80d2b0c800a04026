import type { Feature } from '#host/feature.ts';
import { commands } from './commands.ts';
import { settings } from './settings.ts';

export const transactions: Feature = {
  name: 'transactions',
  settings,
  contract: () => import('./contract.ts'),
  commands,
  gateway: () => import('./gateway/module.ts'),
};
