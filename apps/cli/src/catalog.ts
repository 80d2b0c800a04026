/** All commands, in the sections and the order of the help. */
import { aliases } from './commands/aliases.ts';
import { backup } from '#features/backup/cli/backup.ts';
import { bench } from './commands/bench.ts';
import { attach, collections, detach, keepLocal } from './commands/collections.ts';
import { clashes } from './commands/clashes.ts';
import { conflicts, deadLetters } from './commands/conflicts.ts';
import { doctor, dumpSchema, migrate, preparePgUpgrade, uninstall } from './commands/databases.ts';
import { documents } from '#features/embedding/cli/documents.ts';
import { events, jobs } from './commands/jobs.ts';
import { importFiles } from '#features/import-export/commands.ts';
import { lease, leases } from './commands/leases.ts';
import { links } from './commands/links.ts';
import { leader, nodes, resume } from './commands/nodes.ts';
import { replicas, sync, throttle, verify } from './commands/replication.ts';
import { restore } from '#features/backup/cli/restore.ts';
import { schemaChanges } from './commands/schema-changes.ts';
import { init, keys, rehearse } from './commands/setup.ts';
import { exportRows, rows } from './commands/rows.ts';
import { move, rebalance, shards, writers } from './commands/shards.ts';
import { completion, settings } from './commands/shell.ts';
import { status } from './commands/status.ts';
import { transactions } from '#features/transactions/commands.ts';
import { down, gateway, replicator, up } from './commands/up.ts';
import { deleteRows, get, patch, put, search, tail } from './commands/vectors.ts';
import { moveToKafka, versions } from './commands/versions.ts';
import { writer } from './commands/writer.ts';
import type { Catalog } from './help.ts';

export const catalog: Catalog = {
  Start: [up, down, init, doctor, status, settings, completion],

  Data: [
    collections,
    aliases,
    rehearse,
    attach,
    detach,
    keepLocal,
    schemaChanges,
    migrate,
    put,
    patch,
    get,
    deleteRows,
    search,
    rows,
    documents,
    transactions,
    importFiles,
    exportRows,
    tail,
  ],

  Repair: [conflicts, clashes, deadLetters, verify, sync],

  Cluster: [
    nodes,
    replicas,
    shards,
    move,
    rebalance,
    writer,
    writers,
    leader,
    resume,
    versions,
    moveToKafka,
    throttle,
    jobs,
    events,
    leases,
    lease,
    links,
  ],

  Backups: [backup, restore],

  Other: [keys, bench, preparePgUpgrade, uninstall, gateway, replicator, dumpSchema],
};
