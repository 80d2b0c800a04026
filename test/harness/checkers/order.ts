/**
 * Checks a history of requests at QUORUM by their values and times alone. Unlike versions.ts, it does not trust the
 * order of versions, which wrong clocks can make wrong. Each write has a name of its own, which it stores in the row.
 *
 * A write is **outdated** at a moment if a write of its key began after it was acknowledged, and had taken effect
 * before that moment. The rules are:
 * - No read returns an outdated write. So a write never loses to an earlier one, a deleted row stays deleted, and a
 *   repeated request does not undo what came after it.
 * - No patch builds on an outdated write.
 * - A counter has each increment that was acknowledged before the read, and none twice.
 *
 * Pure.
 */
interface Timed {
  readonly key: string;
  readonly began: number;
}

export interface Write extends Timed {
  readonly kind: 'upsert' | 'patch' | 'delete' | 'increment';
  readonly name: string;
  /**
   * When a gateway first acknowledged the write. Infinity if no gateway has: then the write may take effect at any
   * time, or never.
   */
  readonly ended: number;
}

/** A read of a row. A successful compare-and-set, and a write that finds no row, are also recorded as reads. */
export interface Read extends Timed {
  readonly kind: 'read';
  readonly ended: number;
  /** The name of the last write that the row shows. Null if there was no row. */
  readonly last: string | null;
  /** The names of the upsert and the patches that the last write was applied on top of. */
  readonly earlier: readonly string[];
}

export interface Count extends Timed {
  readonly kind: 'count';
  readonly ended: number;
  readonly value: number;
}

export type Step = Write | Read | Count;

/** An imaginary delete before the history, because each key begins without a row. */
const beginning: Write = {
  kind: 'delete',
  key: '',
  name: 'the beginning',
  began: -Infinity,
  ended: -Infinity,
};

const tell = (step: Step): string =>
  `${step.kind} ${'name' in step ? step.name : `of ${step.key}`} [${step.began.toFixed(0)}, ${step.ended.toFixed(0)}]`;

/** Returns the violations of the rules. Empty if there are none. */
export function anomaliesOf(history: readonly Step[]): string[] {
  return [...Map.groupBy(history, ({ key }) => key).values()].flatMap((steps) => {
    const writes = steps.filter((step) => 'name' in step);
    const reads = steps.filter((step) => step.kind === 'read');
    const counts = steps.filter((step) => step.kind === 'count');
    return [...anomaliesOfRow(writes, reads), ...counts.flatMap((count) => anomaliesOfCount(count, writes))];
  });
}

function anomaliesOfRow(writes: readonly Write[], reads: readonly Read[]): string[] {
  const byName = new Map(writes.map((write) => [write.name, write]));
  const effectAt = new Map(writes.map(({ name, ended }) => [name, ended]));
  for (const { last, ended } of reads)
    if (last !== null) effectAt.set(last, Math.min(effectAt.get(last) ?? Infinity, ended));
  const replacing = (write: Write, { began }: Timed): Write | undefined =>
    writes.find((later) => write.ended < later.began && effectAt.get(later.name)! < began);
  const isPossible = (write: Write | undefined, step: Step): boolean =>
    write !== undefined && write.began < step.ended && replacing(write, step) === undefined;
  const deletes = [beginning, ...writes.filter(({ kind }) => kind === 'delete')];

  return reads.flatMap((read) => {
    if (read.last === null)
      return deletes.some((deletion) => isPossible(deletion, read)) ? [] : `${tell(read)} finds no row`;
    const last = byName.get(read.last);
    if (last === undefined || last.began > read.ended) return `${tell(read)} invents ${read.last}`;
    const later = replacing(last, read);
    if (later !== undefined) return `${tell(read)} returns ${tell(last)}, which ${tell(later)} has replaced`;
    if (last.kind !== 'patch' || read.earlier.some((name) => isPossible(byName.get(name), last))) return [];
    return `${tell(last)} builds on an outdated row: ${read.earlier.join(', ')}`;
  });
}

function anomaliesOfCount(count: Count, increments: readonly Write[]): string[] {
  const least = increments.filter(({ ended }) => ended < count.began).length;
  const most = increments.filter(({ began }) => began < count.ended).length;
  return count.value < least || count.value > most
    ? [`${tell(count)} is ${count.value}, and must be from ${least} to ${most}`]
    : [];
}
