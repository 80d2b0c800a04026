import type { Feature } from '#host/feature.ts';
import { commands } from './commands.ts';

export const importExport: Feature = {
  name: 'import-export',
  contract: () => import('./contract.ts'),
  commands,
  gateway: () => import('./gateway/module.ts'),
};
