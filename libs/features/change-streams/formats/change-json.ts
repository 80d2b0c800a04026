/** Converts a change to the JSON text of the gateway's change stream and of the consumer for Kafka. Pure. */
import { jsonValue, lsnText, type Commit, type TransactionPlace } from '#core/changelog/index.ts';
import { keyText, type ConflictRecord, type DataChange, type RowImage } from '#core/model/changes/change.ts';
import { laterColumns, shownRow } from '#core/model/changes/delta.ts';
import { eventId } from '#core/changelog/encoding/codec.ts';
import { versionOrder, type Version } from '#core/model/versioning/version.ts';
import { clockView, versionView, type NameOfNode } from '#core/model/versioning/version-view.ts';
import { withoutColumns } from '#core/model/columns/state.ts';

export type ChangeOperation = 'upsert' | 'delete' | 'conflict';

export const operationOf = (change: DataChange): ChangeOperation =>
  change.kind === 'conflict' ? 'conflict' : change.version.deleted ? 'delete' : 'upsert';

/** Creates a JSON object from values that are already JSON. */
export const jsonObject = (fields: readonly (readonly [name: string, json: string])[]): string =>
  `{${fields.map(([name, json]) => `${JSON.stringify(name)}:${json}`).join(',')}}`;

export const rowJson = ({ table, values }: RowImage): string =>
  jsonObject(table.columns.map(({ name, type }, at) => [name, jsonValue(type, values[at] ?? null)] as const));

/** Two writes of a key are ordered by (epoch, hlc, origin, counter), so the JSON has all of these. */
const orderedVersion = (version: Version, nameOf: NameOfNode): object => ({
  ...versionView(
    {
      hlc: String(version.hlc),
      origin: version.dot.origin,
      counter: String(version.dot.counter),
      clock: version.clock,
    },
    nameOf,
  ),
  epoch: String(version.epoch),
  originNumber: version.dot.origin,
});

function recordJson(record: ConflictRecord, nameOf: NameOfNode): string {
  const { dot } = record.winner;
  return jsonObject([
    ['id', JSON.stringify(record.id)],
    ['kind', JSON.stringify(record.kind)],
    ['state', JSON.stringify(record.state)],
    ['loser', JSON.stringify(orderedVersion(record.loser, nameOf))],
    ['loserRow', record.row ?? 'null'],
    ['winner', JSON.stringify(`${dot.origin}.${dot.counter}`)],
    ['decidedBy', JSON.stringify(record.decidedBy)],
    ['reason', JSON.stringify(record.reason)],
  ]);
}

export interface ChangeContext {
  readonly commit: Commit;
  /** Name of the node that owns the log. */
  readonly origin: string;
  readonly nameOf: NameOfNode;
  readonly place?: TransactionPlace | undefined;
}

export function changeJson(change: DataChange, { commit, origin, nameOf, place }: ChangeContext): string {
  const fields: (readonly [string, string])[] = [
    ['id', JSON.stringify(eventId(change, commit))],
    ['op', JSON.stringify(operationOf(change))],
    ['collection', JSON.stringify(change.collection)],
    ['key', JSON.stringify(keyText(change.key))],
    ['shard', String(change.shard)],
    ['origin', JSON.stringify(origin)],
    ['committedAt', JSON.stringify(new Date(commit.commitTimeMs).toISOString())],
    ['lsn', JSON.stringify(lsnText(commit.commitLsn))],
  ];
  if (place !== undefined) fields.push(['transaction', JSON.stringify(place)]);
  if (change.kind === 'conflict')
    return jsonObject([...fields, ['conflict', recordJson(change.record, nameOf)]]);
  fields.push(['version', JSON.stringify(orderedVersion(change.version, nameOf))]);
  const { epoch, hlc, dot } = change.version;
  fields.push(['order', `"${versionOrder([String(epoch), String(hlc), dot.origin, String(dot.counter)])}"`]);
  if (change.seen !== null) fields.push(['seen', JSON.stringify(clockView(change.seen))]);
  const row = shownRow(change);
  fields.push(['row', row === null ? 'null' : rowJson(row)]);
  const later = laterColumns(change);
  if (later.length > 0) fields.push(['laterColumns', JSON.stringify(later)]);
  const crdt = withoutColumns(change.version.crdt);
  if (crdt !== null) fields.push(['crdt', JSON.stringify(crdt)]);
  if (change.losers.length > 0)
    fields.push(['conflicts', `[${change.losers.map((record) => recordJson(record, nameOf)).join(',')}]`]);
  return jsonObject(fields);
}
