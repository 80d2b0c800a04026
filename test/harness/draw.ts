/**
 * Draws a configuration from a seed, and shrinks one that fails (swarm testing). A configuration has only a subset of
 * the features, because one feature can hide the fault of another. The draw never has a combination that pgquorum
 * refuses. The chaos run and the simulation both use it. Pure.
 */
import { Choice } from './choice.ts';

/**
 * The features that each kind of table can have. An application makes an `attached` table, and a gateway makes a
 * `created` one, whose counters are CRDT fields. `references` is a foreign key, and `factor` a replication factor.
 */
export const featuresOf = {
  attached: ['counters', 'merged', 'embedder', 'triggers', 'unique', 'references', 'large', 'partitions'],
  created: ['counters', 'embedder', 'triggers', 'large', 'factor', 'leased'],
} as const;

/**
 * `upserts`, `patches`, `transactions` and `port`, the SQL port, use the gateways of all zones. `reinserts` delete a
 * row and insert it.
 */
export const writerNames = ['sql', 'reinserts', 'upserts', 'patches', 'transactions', 'port'] as const;

/**
 * A delay between the zones, a schedule of backups, a node that is busy when the embedders are switched on, the
 * workload `searches`, schema changes from all nodes during each fault, and a move from the WAL to Kafka, which is half
 * done during the first faults. With `writer waits`, no node opens as the writer without the log of the last one. A
 * `learner` is a further node, which is down or frozen during the faults, and is promoted and demoted after them.
 * With `demands`, writes ask for copies and zones. Conditions are drawn last, so a new one at the end changes nothing
 * else that a seed draws.
 */
export const conditionNames = [
  'distance',
  'backups',
  'late embedder',
  'searches',
  'schema changes',
  'log moves',
  'writer waits',
  'demands',
  'learner',
] as const;

/** The weight of each fault. The fixed acts of the chaos run also play those with the weight 1. */
const faultWeights = {
  'clock ahead': 5,
  'clock back': 4,
  'gateway loses a link': 5,
  'node restored': 5,
  'writer moved': 5,
  'writer killed ahead': 5,
  'all regions cut off': 4,
  migration: 3,
  resize: 3,
  'server stopped': 1,
  'server killed': 1,
  'server frozen': 1,
  'replicator killed': 1,
  'replicator frozen': 1,
  'gateway frozen': 1,
  'region cut off': 1,
  'two nodes lost one way': 1,
  'links afflicted': 1,
  'connections reset': 1,
  'sessions ended': 1,
  'slot dropped': 1,
  'publication remade': 1,
} as const;

export type TableKind = keyof typeof featuresOf;
export type Feature = (typeof featuresOf)[TableKind][number];
export type WriterName = (typeof writerNames)[number];
export type ConditionName = (typeof conditionNames)[number];
export type FaultName = keyof typeof faultWeights;

export const faultNames = Object.keys(faultWeights) as readonly FaultName[];

/** These faults need the writer `port`. */
export const isWriterFault = (name: FaultName): boolean => name.startsWith('writer');

export interface DrawnTable {
  readonly kind: TableKind;
  readonly features: readonly Feature[];
}

export interface Configuration {
  /** At least one. */
  readonly tables: readonly DrawnTable[];
  /** At least one. */
  readonly writers: readonly WriterName[];
  /** In the order in which they begin. */
  readonly faults: readonly FaultName[];
  readonly conditions: readonly ConditionName[];
}

/** CI plays this seed. draw.test.ts says what it must have. */
export const usualSeed = 13772;

/** The simulations of drawn configurations have no writer lease. */
export const notSimulated = ['leased', 'port', ...faultNames.filter(isWriterFault)];

export function draw(seed: number | string, without: readonly string[] = []): Configuration {
  const choice = new Choice(`${seed}/draw`);
  const subset = <Name extends string>(names: readonly Name[], percent: number) =>
    names.filter((name) => !without.includes(name) && choice.chance(percent));
  const kinds: TableKind[] = ['attached', choice.of(['attached', 'created'])];
  const tables = kinds.map((kind): DrawnTable => {
    const features = subset<Feature>(featuresOf[kind], 55);
    // pgquorum refuses CRDT fields in a collection with a replication factor.
    const refused = features.includes('factor') ? 'counters' : null;
    return { kind, features: features.filter((feature) => feature !== refused) };
  });
  const writers = subset(writerNames, 65);
  const weights = Object.fromEntries(
    Object.entries(faultWeights).filter(([name]) => !without.includes(name)),
  );
  const faults = Array.from({ length: choice.between(1, 3) }, () => choice.weighted<FaultName>(weights));
  if (faults.some(isWriterFault) && !writers.includes('port')) writers.push('port');
  return {
    tables,
    writers: writers.length > 0 ? writers : ['sql'],
    faults: [...new Set(faults)],
    conditions: subset(conditionNames, 40),
  };
}

/** Returns the form that may follow a seed: `attached+counters,created/sql,patches/clock ahead/backups`. */
export function printConfiguration({ tables, writers, faults, conditions }: Configuration): string {
  const printedTables = tables.map(({ kind, features }) => [kind, ...features].join('+'));
  return [printedTables, writers, faults, conditions].map((names) => names.join()).join('/');
}

export function parseConfiguration(text: string): Configuration {
  const known = <Name extends string>(names: readonly Name[], words: readonly string[] = []): Name[] =>
    words.map((word) => {
      if (!names.includes(word as Name)) throw new Error(`"${word}" must be one of: ${names.join(', ')}`);
      return word as Name;
    });
  const [tables, writers, faults, conditions] = text.split('/').map((part) => (part ? part.split(',') : []));
  if (!tables?.length || !writers?.length) throw new Error(`"${text}" must name a table and a writer`);
  return {
    tables: tables.map((table) => {
      const words = table.split('+');
      const kind = known(['attached', 'created'], words.slice(0, 1))[0]!;
      return { kind, features: known<Feature>(featuresOf[kind], words.slice(1)) };
    }),
    writers: known(writerNames, writers),
    faults: known(faultNames, faults),
    conditions: known(conditionNames, conditions),
  };
}

/** Returns each configuration that lacks one element. Those that save the most time come first. */
function reductionsOf(configuration: Configuration): Configuration[] {
  const lessOne = <Element>(list: readonly Element[]) => list.map((_, at) => list.toSpliced(at, 1));
  const { tables, writers, faults, conditions } = configuration;
  return [
    ...lessOne(faults).map((fewer) => ({ faults: fewer })),
    ...lessOne(conditions).map((fewer) => ({ conditions: fewer })),
    ...lessOne(tables).map((fewer) => ({ tables: fewer })),
    ...lessOne(writers).map((fewer) => ({ writers: fewer })),
    ...tables.flatMap(({ kind, features }, at) =>
      lessOne(features).map((fewer) => ({ tables: tables.with(at, { kind, features: fewer }) })),
    ),
  ].map((change) => ({ ...configuration, ...change }));
}

/**
 * Tries once to leave out each element of a failing configuration, and returns what the failure needs. `stillFails`
 * must accept only the original finding, or the result may show another one. To stop early, let it return false.
 */
export async function shrink(
  failing: Configuration,
  stillFails: (candidate: Configuration) => boolean | Promise<boolean>,
): Promise<Configuration> {
  let smallest = failing;
  let needed = 0;
  for (;;) {
    const candidate = reductionsOf(smallest)[needed];
    if (candidate === undefined) return smallest;
    const canRun = candidate.tables.length > 0 && candidate.writers.length > 0;
    if (canRun && (await stillFails(candidate))) smallest = candidate;
    else needed += 1;
  }
}
