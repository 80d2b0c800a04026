import type { Catalog } from '#host/cli/command.ts';
import { backup } from './cli/backup.ts';
import { restore } from './cli/restore.ts';

export const commands: Catalog = {
  Backups: [backup, restore],
};
