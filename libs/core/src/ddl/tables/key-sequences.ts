/**
 * Checks the sequences from which the columns of one table draw their numbers. Each node has its own sequence with the
 * same name. Left unchanged, these sequences would give the same numbers to different rows. If the numbers are keys,
 * one of two rows would be lost. Two sequences are apart if both increase by at least the number of nodes and have
 * different remainders, or if their ranges do not overlap. `truncate … restart identity` sets a sequence back to its
 * start value, so the start value must have the same remainder. Sequences that are not apart get the steps of
 * sequence-steps.ts, or the ranges of sequence-ranges.ts. Pure.
 */
import type { ColumnSequence, ExistingTable, NodeTable } from './existing-table.ts';
import { quoteName, quoteTable } from '../../postgres/identifier.ts';
import { boundsSql, rangesFor, takesRanges, type BoundedSequence } from './sequence-ranges.ts';
import { looksStepped, places, remainder, stepsFor, type Steps } from './sequence-steps.ts';

export interface KeySequences {
  /**
   * Null if the nodes already draw different numbers. Otherwise the statements that separate their sequences, one for
   * each node that has the table.
   */
  readonly statements: readonly { readonly node: string; readonly statement: string }[] | null;
  /** Column -> node -> the sequence that the column needs on a node where the table will be created. */
  readonly created: ReadonlyMap<string, ReadonlyMap<string, SequenceStart>>;
}

interface SequenceStart {
  readonly start: bigint;
  readonly increment: bigint;
  readonly min?: bigint;
  readonly max?: bigint;
}

export interface KeySequenceOptions {
  /** How many nodes the cluster has had. Set only if the last node of the list is joining. */
  readonly nodesEver?: number;
  /**
   * True if the table was a collection before. Then pgquorum may have changed the increments of its sequences already.
   */
  readonly wasCollection?: boolean;
}

/** How many numbers may be drawn between reading a sequence and changing it. */
const margin = 10_000n;

const sequenceOf = (table: ExistingTable, column: string): ColumnSequence | null =>
  table.columns.find((candidate) => candidate.name === column)?.sequence ?? null;

export function keySequences(
  nodes: readonly NodeTable[],
  { nodesEver, wasCollection = false }: KeySequenceOptions = {},
): KeySequences {
  const withTable = nodes.flatMap(({ node, table }) => (table === null ? [] : [{ node, table }]));
  const missing = nodes.filter(({ table }) => table === null).map(({ node }) => node);
  const isKnown = wasCollection || withTable.some(({ table }) => table.collection !== null);
  const statements = new Map<string, { node: string; statement: string }>();
  const created = new Map<string, Map<string, SequenceStart>>();
  for (const { name: column } of withTable[0]?.table.columns ?? []) {
    const drawn = withTable.flatMap(({ node, table }) => {
      const sequence = sequenceOf(table, column);
      return sequence === null ? [] : [{ node, sequence }];
    });
    const sequences = drawn.map(({ sequence }) => sequence);
    if (drawn.length === 0 || nodes.length < 2 || (missing.length === 0 && apartByRange(sequences))) continue;
    const isKey = withTable[0]!.table.key?.columns.includes(column) === true;
    if (!isKey && !sequences.every(isUpwards)) continue;
    const all = withCopies(sequences, missing.length);
    if (sequences.every(isUpwards) && takesRanges(all, isKnown || looksStepped(all[0]!))) {
      const ranges = rangesFor(all, { highest: highest(sequences) + margin, nodesEver });
      for (const [place, { node, sequence }] of drawn.entries()) {
        const name = quoteTable(sequence);
        const range = ranges[place];
        if (!range) continue;
        const statement = `alter sequence ${name} ${boundsSql(range)} start with ${range.start} restart`;
        statements.set(`${node} ${name}`, { node, statement });
      }
      const { increment } = all[0]!;
      created.set(
        column,
        new Map(missing.map((node, place) => [node, { ...ranges[drawn.length + place]!, increment }])),
      );
      continue;
    }
    const isApart = apartBySteps(sequences, nodes.length);
    const { step, remainders } = stepsOf(sequences, { all, isApart, nodesEver });
    const base = (highest(sequences) / step + 1n + margin / step) * step;
    const isReady = sequences.every((sequence, place) => hasPlace(sequence, step, remainders[place]!));
    for (const [place, { node, sequence }] of drawn.entries()) {
      if (hasPlace(sequence, step, remainders[place]!)) continue;
      const name = quoteTable(sequence);
      const first = base + remainders[place]!;
      const steps = `increment by ${step} start with ${first} restart with ${first}`;
      const cycle = sequence.cycle ? ' no cycle' : '';
      // The key of the map avoids a second statement if two columns use the same sequence.
      statements.set(`${node} ${name}`, { node, statement: `alter sequence ${name} ${steps}${cycle}` });
    }
    const starts = remainders
      .slice(drawn.length)
      .map((offset) => ({ start: base + offset, increment: step }));
    if (isReady) created.set(column, new Map(missing.map((node, place) => [node, starts[place]!])));
  }
  return { statements: statements.size === 0 ? null : [...statements.values()], created };
}

/** Returns the statements that give a node its own numbers, after the table was created there as a copy of `like`. */
export const ownNumbersStatements = (
  like: ExistingTable,
  { created }: KeySequences,
  node: string,
): string[] =>
  like.columns.flatMap(({ name, sequence }) => {
    const own = created.get(name)?.get(node);
    if (sequence === null || own === undefined) return [];
    const { increment, start, min = sequence.min, max = sequence.max } = own;
    const options = `increment by ${increment} minvalue ${min} maxvalue ${max} start with ${start}`;
    return `alter sequence ${quoteTable(sequence)} ${options} restart`;
  });

/** A sequence that belongs to no column of the table may be in use on the other node, so it must not be restarted. */
export function whyNotCopied({ columns }: ExistingTable): string | null {
  const column = columns.find(({ sequence }) => sequence?.tie === 'used');
  return column === undefined
    ? null
    : `column ${quoteName(column.name)} uses sequence ${quoteTable(column.sequence!)}, which does not belong to it`;
}

/** Returns one sequence for each node. The nodes without the table come last, and get a copy of the first sequence. */
const withCopies = (sequences: readonly ColumnSequence[], missing: number): BoundedSequence[] =>
  [...sequences, ...Array<ColumnSequence>(missing).fill(sequences[0]!)].map((sequence) => ({
    increment: BigInt(sequence.increment),
    start: BigInt(sequence.start),
    min: BigInt(sequence.min),
    max: BigInt(sequence.max),
  }));

/**
 * Returns the common increment, and for each node the remainder of its numbers modulo that increment. If no remainder
 * is free for a node, all nodes get new remainders.
 */
function stepsOf(
  sequences: readonly ColumnSequence[],
  { all, isApart, nodesEver }: { all: BoundedSequence[]; isApart: boolean; nodesEver: number | undefined },
): Steps {
  const isStepped = isApart || all[0]!.increment % places === 0n;
  const kept = sequences.every(isUpwards) ? stepsFor(all, { isStepped, nodesEver }) : null;
  return kept ?? stepsFor(all.map(() => ({ increment: 1n, start: 1n })))!;
}

const isUpwards = ({ increment, cycle }: ColumnSequence): boolean => BigInt(increment) > 0n && !cycle;
const at = (sequence: ColumnSequence): bigint => BigInt(sequence.position ?? sequence.start);
/** The lowest number from which the sequence may continue. A restart sets it back to its start value. */
const lowest = (sequence: ColumnSequence): bigint =>
  at(sequence) < BigInt(sequence.start) ? at(sequence) : BigInt(sequence.start);
const highest = (sequences: readonly ColumnSequence[]): bigint =>
  sequences.map(at).reduce((a, b) => (a > b ? a : b));

const hasPlace = (sequence: ColumnSequence, step: bigint, place: bigint): boolean =>
  isUpwards(sequence) &&
  BigInt(sequence.increment) === step &&
  [at(sequence), BigInt(sequence.start)].every((value) => remainder(value, step) === place);

function apartBySteps(sequences: readonly ColumnSequence[], nodes: number): boolean {
  const step = BigInt(sequences[0]!.increment);
  if (step < BigInt(nodes)) return false;
  const taken = sequences.map((sequence) => remainder(at(sequence), step));
  return (
    new Set(taken).size === taken.length &&
    sequences.every((sequence, place) => hasPlace(sequence, step, taken[place]!))
  );
}

function apartByRange(sequences: readonly ColumnSequence[]): boolean {
  const ranges = sequences
    .map((sequence) => ({ from: lowest(sequence), to: BigInt(sequence.max) }))
    .sort((a, b) => (a.from < b.from ? -1 : 1));
  return (
    sequences.every(isUpwards) &&
    ranges.every((range, place) => place === 0 || ranges[place - 1]!.to < range.from)
  );
}
