/**
 * Turns a drawn configuration (harness/draw.ts) into the steps of a history of one row. Each step has its own seed, so
 * it stays the same when the shrinking removes other steps.
 */
import type { Configuration, FaultName, WriterName } from '../../harness/draw.ts';
import { Prng } from '../prng.ts';

/** The effect of each fault on the row. Any other fault breaks an edge, which then delivers its changes again. */
const effects = {
  'clock ahead': 'clock ahead',
  'clock back': 'clock back',
  'gateway loses a link': 'repeat',
  'gateway frozen': 'repeat',
  'node restored': 'restore',
  'all regions cut off': 'partition',
  'region cut off': 'partition',
  resize: 'copy',
  'slot dropped': 'copy',
  'publication remade': 'copy',
} as const satisfies Partial<Record<FaultName, string>>;

type Effect = (typeof effects)[keyof typeof effects] | 'rewind';

export interface Step {
  readonly kind: WriterName | Effect | 'triggers' | 'embedder' | 'deliver';
  readonly seed: number;
}

export interface History {
  readonly configuration: Configuration;
  readonly nodes: number;
  readonly steps: readonly Step[];
}

const effectOf = (fault: FaultName): Effect =>
  (effects as Partial<Record<FaultName, Effect>>)[fault] ?? 'rewind';

/** The kinds of steps that a configuration allows, besides deliveries. The row is in the first table. */
function kindsOf({ tables, writers, faults }: Configuration): Record<'writes' | 'faults', Step['kind'][]> {
  const writing = tables[0]!.features.filter((feature) => feature === 'triggers' || feature === 'embedder');
  return { writes: [...writers, ...writing], faults: faults.map(effectOf) };
}

export function historyOf(configuration: Configuration, seed: number): History {
  const random = new Prng(seed);
  const { writes, faults } = kindsOf(configuration);
  const deliveryPercent = configuration.conditions.includes('distance') ? 40 : 60;
  const nextKind = (): Step['kind'] => {
    if (random.chance(deliveryPercent)) return 'deliver';
    const kinds = faults.length > 0 && random.chance(20) ? faults : writes;
    return kinds[random.below(kinds.length)]!;
  };
  // A fault may also occur at the start, so that a wrong clock or an old snapshot can affect the whole history.
  const kinds = [
    ...faults.filter(() => random.chance(50)),
    ...Array.from({ length: random.between(5, 90) }, nextKind),
  ];
  const steps = kinds.map((kind) => ({ kind, seed: random.next() }));
  return { configuration, nodes: random.between(2, 5), steps };
}

/** The same history in a smaller configuration. */
export function restricted(history: History, configuration: Configuration): History {
  const allowed = ['deliver', ...Object.values(kindsOf(configuration)).flat()];
  return { ...history, configuration, steps: history.steps.filter(({ kind }) => allowed.includes(kind)) };
}
