/** The commands of the core, in the sections and the order of the help. Those of features follow in each section. */
import { aliases } from './commands/aliases.ts';
import { bench } from './commands/bench.ts';
import { collections } from './commands/collections.ts';
import { clashes } from './commands/clashes.ts';
import { conflicts, deadLetters } from './commands/conflicts.ts';
import { doctor, dumpSchema, migrate, preparePgUpgrade } from './commands/databases.ts';
import { events, jobs } from './commands/jobs.ts';
import { lease, leases } from './commands/leases.ts';
import { links } from './commands/links.ts';
import { leader, nodes, resume } from './commands/nodes.ts';
import { replicas, sync, throttle, verify } from './commands/replication.ts';
import { schemaChanges } from './commands/schema-changes.ts';
import { init, keys } from './commands/setup.ts';
import { rows } from './commands/rows.ts';
import { move, rebalance, shards, writers } from './commands/shards.ts';
import { completion, settings } from './commands/shell.ts';
import { status } from './commands/status.ts';
import { down, gateway, replicator, up } from './commands/up.ts';
import { deleteRows, get, patch, put } from './commands/vectors.ts';
import { moveToKafka, versions } from './commands/versions.ts';
import { writer } from './commands/writer.ts';
import { group, nameOf, type Catalog, type Command } from '#host/cli/command.ts';
import type { Feature } from '#host/feature.ts';
import { features } from '#features/index.ts';

const ofCore: Catalog = {
  Start: [up, down, init, doctor, status, settings, completion],

  Data: [collections, aliases, schemaChanges, migrate, put, patch, get, deleteRows, rows],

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

  Backups: [],

  Other: [keys, bench, preparePgUpgrade, gateway, replicator, dumpSchema],
};

/** Joins each group with its extensions, which have the same name. */
const joined = (commands: readonly Command[]): Command[] =>
  [...Map.groupBy(commands, nameOf).values()].map((alike) =>
    alike.length === 1
      ? alike[0]!
      : group(
          alike[0]!.use,
          alike[0]!.about,
          alike.flatMap(({ commands }) => commands!),
        ),
  );

export function catalogWith(features: readonly Feature[]): Catalog {
  const catalogs = [ofCore, ...features.map(({ commands = {} }) => commands)];
  const titles = new Set(catalogs.flatMap(Object.keys));
  const sections = [...titles].map(
    (title) => [title, joined(catalogs.flatMap((catalog) => catalog[title] ?? []))] as const,
  );
  return Object.fromEntries(sections.filter(([, commands]) => commands.length > 0));
}

export const catalog = catalogWith(features);
