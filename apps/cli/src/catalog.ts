/** All commands, in the sections and the order of the help. */
import { backup } from './commands/backup.ts';
import { doctor, dumpSchema, migrate, uninstall } from './commands/databases.ts';
import { lease, leases } from './commands/leases.ts';
import { restore } from './commands/restore.ts';
import { status } from './commands/status.ts';
import { up } from './commands/up.ts';
import type { Catalog } from './help.ts';

export const catalog: Catalog = {
  Start: [up, doctor, status],

  Data: [],

  Repair: [],

  Cluster: [leases, lease],

  Backups: [backup, restore],

  Other: [migrate, uninstall, dumpSchema],
};
