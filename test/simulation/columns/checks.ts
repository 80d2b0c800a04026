/**
 * The checks at the end of a history of one row. They hold for every configuration, and return each violation as
 * `<rule>: <what happened>`.
 *
 * Each increment is a different power of two, and each assigned value of the counter is a multiple of `startUnit`. So
 * the bits of the final counter show which increments were counted, and that none was counted twice.
 */
import type { ConflictRecord } from '#core/model/changes/change.ts';
import { covers } from '#core/model/clocks/clock.ts';
import { dotText } from '#core/model/clocks/dot.ts';
import { ownColumns } from '#core/model/columns/state.ts';
import { writeStep } from '#core/model/versioning/derived.ts';
import { compareVersions, type Version } from '#core/model/versioning/version.ts';
import type { Feature } from '../../harness/draw.ts';
import {
  columns,
  embeddingOf,
  namedColumns,
  tiedColumns,
  type Column,
  type MergingNode,
  type Row,
  type Statement,
} from './node.ts';

export const startUnit = 1n << 200n;

export interface UserWrite extends Statement {
  readonly version: Version;
  readonly before: Row | null;
  readonly after: Row | null;
}

export interface Outcome {
  readonly features: readonly Feature[];
  readonly nodes: readonly MergingNode[];
  /** All writes, except those that only a restored node had. */
  readonly writes: readonly UserWrite[];
  /** The closed records that restored nodes have lost. Only open records are promised to be on every replica. */
  readonly forgotten: readonly ConflictRecord[];
}

export const violationsOf = (outcome: Outcome): string[] =>
  [differences, silentLosses, wrongWinner, wrongSums, brokenTies].flatMap((check) => check(outcome));

const lostColumns = ({ loser }: ConflictRecord) => ownColumns(loser)?.lost;
const losingRow = ({ row }: ConflictRecord) => JSON.parse(row!) as Row | null;
const assigns = ({ values }: UserWrite, column: Column): boolean => values === null || column in values;
const hasSeen = (later: UserWrite, write: UserWrite): boolean =>
  later !== write && covers(later.version.clock, write.version.dot);

function shownRow({ stored }: MergingNode): string {
  if (stored === null) return 'nothing';
  const { version, row, seen } = stored;
  const count = BigInt(row?.count ?? 0);
  const values = row && [
    `w${count / startUnit}+${count % startUnit}`,
    ...columns.slice(1).map((name) => row[name]),
  ];
  return `${dotText(version.dot)} ${JSON.stringify(values)} ${JSON.stringify(seen)}`.replaceAll('"', '');
}

const shownRecords = ({ open }: MergingNode): string =>
  open
    .map((record) => `${dotText(record.loser.dot)} (${lostColumns(record)?.toSorted().join() ?? 'row'})`)
    .toSorted()
    .join(' ');

export const shown = (node: MergingNode): string => `${shownRow(node)} ${shownRecords(node)}`;

function differences({ nodes }: Outcome): string[] {
  return Object.entries({ 'equal rows': shownRow, 'equal records': shownRecords }).flatMap(([rule, show]) => {
    const states = new Set(nodes.map(show));
    return states.size === 1 ? [] : `${rule}: ${[...states].join(' and ')}`;
  });
}

const recordsOf = ({ nodes, forgotten }: Outcome): ConflictRecord[] => [
  ...nodes.flatMap(({ records }) => [...records.values()]),
  ...forgotten,
];

/** A value is in the row, or a write has found it in the row and replaced it, or a record has it and lists it. */
function silentLosses(outcome: Outcome): string[] {
  const { nodes, writes } = outcome;
  const records = recordsOf(outcome).map((record) => ({ row: losingRow(record), lost: lostColumns(record) }));
  return namedColumns.flatMap((column) => {
    const explained = new Set([
      undefined,
      nodes[0]!.row?.[column],
      ...writes
        .filter(({ before, after }) => before?.[column] !== after?.[column])
        .map(({ before }) => before?.[column]),
      ...records.filter(({ lost }) => lost?.includes(column) ?? true).map(({ row }) => row?.[column]),
    ]);
    return writes
      .filter(({ values }) => !explained.has(values?.[column]))
      .map(
        ({ version }) =>
          `nothing lost in silence: ${column} of ${dotText(version.dot)} is in no row and in no list`,
      );
  });
}

/** The greatest write takes effect, however many merges the others have passed through. */
function wrongWinner({ nodes, writes }: Outcome): string[] {
  const { row } = nodes[0]!;
  const [last, second] = writes.toSorted((a, b) => compareVersions(b.version, a.version));
  if (last === undefined) return [];
  // An embedding raises the hlc by less than `writeStep`, so it can break a tie between concurrent writes.
  if (second?.version.epoch === last.version.epoch && last.version.hlc - second.version.hlc < writeStep)
    return [];
  return namedColumns
    .filter((column) => assigns(last, column) && row?.[column] !== last.after?.[column])
    .map((column) => `causal: the greatest write ${dotText(last.version.dot)} has lost ${column}`);
}

/** Only an assignment that has seen an increment may remove it, or a conflict with a delete, which has a record. */
function wrongSums(outcome: Outcome): string[] {
  const { nodes, writes } = outcome;
  const bitsOf = (row: Row | null): bigint => BigInt(row?.count ?? 0) % startUnit;
  const counted = bitsOf(nodes[0]!.row);
  const recorded = writes.some(({ values }) => values === null)
    ? recordsOf(outcome).reduce((bits, record) => bits | bitsOf(losingRow(record)), 0n)
    : 0n;
  const added = writes.reduce((bits, { amount = 0n }) => bits | amount, 0n);
  if ((counted & added) !== counted) return ['exact sums: the counter has an amount that nobody has added'];
  return writes
    .filter(({ amount = 0n }) => ((counted | recorded) & amount) !== amount)
    .filter((write) => !writes.some((later) => assigns(later, 'count') && hasSeen(later, write)))
    .map(({ version }) => `exact sums: the increment of ${dotText(version.dot)} is lost`);
}

function brokenTies({ nodes, writes, features }: Outcome): string[] {
  const { row } = nodes[0]!;
  const tied = features.includes('merged') ? tiedColumns(features) : namedColumns;
  if (row === null || writes.some(({ after }) => tied.every((column) => after?.[column] === row[column])))
    return [];
  return [`tied columns: no user has left ${tied.join(', ')} with these values together`];
}

/** This check holds at every moment. */
export const foreignEmbeddings = ({ row, number }: MergingNode): string[] =>
  row?.embedding && row.embedding !== embeddingOf(row)
    ? [`embedding of its text: node ${number} has the embedding ${row.embedding} for the text ${row.text}`]
    : [];
