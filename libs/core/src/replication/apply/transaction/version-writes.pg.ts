/** Writes the versions of a batch by compare-and-set against the versions that were read to plan the batch. */
import { sameClock } from '../../../model/clocks/clock.ts';
import type { Version } from '../../../model/versioning/version.ts';
import {
  boolArray,
  int2Array,
  int4Array,
  int8Array,
  jsonbArray,
  uuidArray,
} from '../../../postgres/binary-array.ts';
import { throwIfRefused } from '../../../postgres/refusal.ts';
import type { CollectionStatements } from '../target/collection-statements.pg.ts';
import type { KeyWork, Planned } from './key-work.ts';
import { textRows, type CopyData } from '../target/copy-format.ts';
import * as sql from './statements.ts';

/** Sends the statements. One of them rejects with `commit_refused` if a version has changed since it was read. */
export function writeVersions(
  statements: CollectionStatements,
  planned: readonly Planned[],
  sent: Promise<unknown>[],
  { copying }: { readonly copying: boolean },
): void {
  const touched = planned.filter(
    ({ plan }) => plan.winner !== null || plan.seen !== null || plan.crdt !== undefined,
  );
  const known = touched.filter(({ local }) => local !== undefined);
  const fresh = touched.filter(({ local }) => local === undefined);
  if (known.length > 0) {
    const values = [
      ...versionArrays(statements, known),
      int2Array(known.map(({ local }) => local!.version.dot.origin)),
      int8Array(known.map(({ local }) => local!.version.dot.counter)),
      jsonbArray(known.map(({ local }) => local!.seenText)),
    ];
    sent.push(throwIfRefused(statements.run('updv', sql.updateVersionsSql(statements.table), values)));
  }
  if (fresh.length > 0 && copying) sent.push(copyVersions(statements, fresh));
  else if (fresh.length > 0) {
    const values = [...versionArrays(statements, fresh), int4Array(fresh.map(({ work }) => work.shard))];
    sent.push(throwIfRefused(statements.run('insv', sql.insertVersionsSql(statements.table), values)));
  }
}

/** Returns the input of copyVersionsSql for keys that get their first version, and have seen no other write. */
export const firstVersionRows = (keys: readonly (KeyPlace & { readonly version: Version })[]): CopyData =>
  textRows(
    keys.map((key) =>
      copyRow(key, {
        version: key.version,
        clock: JSON.stringify(key.version.clock),
        seen: null,
        crdt: key.version.crdt && JSON.stringify(key.version.crdt),
        applied: true,
      }),
    ),
  );

function copyVersions(statements: CollectionStatements, fresh: readonly Planned[]): Promise<unknown> {
  const rows = fresh.map((planned) => copyRow(planned.work, written(planned)));
  return statements.session.copy(sql.copyVersionsSql(statements.table), textRows(rows));
}

type KeyPlace = Pick<KeyWork, 'key' | 'shard'>;

/** The columns of copyVersionsSql. */
const copyRow = (
  { key, shard }: KeyPlace,
  { version, clock, seen, crdt, applied }: ReturnType<typeof written>,
) => [
  ...key,
  String(version.epoch),
  String(version.hlc),
  String(version.dot.origin),
  String(version.dot.counter),
  clock,
  seen,
  version.deleted ? 't' : 'f',
  version.request,
  crdt,
  applied ? 't' : 'f',
  String(shard),
];

/** The version to write, with its JSON parts as text. */
function written({ local, plan, isOwn }: Planned) {
  const version = plan.winner?.version ?? local!.version;
  const seen = plan.seen ?? local!.seen;
  const crdt = plan.crdt === undefined ? version.crdt : plan.crdt;
  return {
    version,
    clock: JSON.stringify(version.clock),
    seen: sameClock(seen, version.clock) ? null : JSON.stringify(seen),
    crdt: crdt === null ? null : JSON.stringify(crdt),
    applied: isOwn !== true,
  };
}

function versionArrays(statements: CollectionStatements, planned: readonly Planned[]): Buffer[] {
  const states = planned.map(written);
  return [
    ...statements.keyArrays(planned.map(({ work }) => work.key)),
    int8Array(states.map(({ version }) => version.epoch)),
    int8Array(states.map(({ version }) => version.hlc)),
    int2Array(states.map(({ version }) => version.dot.origin)),
    int8Array(states.map(({ version }) => version.dot.counter)),
    jsonbArray(states.map(({ clock }) => clock)),
    jsonbArray(states.map(({ seen }) => seen)),
    boolArray(states.map(({ version }) => version.deleted)),
    uuidArray(states.map(({ version }) => version.request)),
    jsonbArray(states.map(({ crdt }) => crdt)),
    boolArray(states.map(({ applied }) => applied)),
  ];
}
