/**
 * Records the late transactions that an edge reads in pgquorum.late_change, before the lanes apply them. A transaction
 * of the SQL port is late if the next writer lacked it when it opened (docs/internals/writer.md).
 *
 * Invariant: once the holder of the writer lease has fenced this node, the stored progress passes no transaction of an
 * earlier writer without its record. The edge cannot ask for each transaction whether that has happened. So while it
 * has passed on transactions without a record, it stores progress only if the fence is unchanged. Otherwise it starts
 * again from the stored progress, and records them then.
 */
import { jsonValue } from '../../../changelog/index.ts';
import { collectionEpochOf } from '../../../tables/epoch.ts';
import { keyText, type LogBatch, type Position, type WriteChange } from '../../../model/changes/change.ts';
import { int8Array, textArray } from '../../../postgres/binary-array.ts';
import type { Querying } from '../../../postgres/driver/statements.pg.ts';

/** The fence is read first. If it rises in between, the edge starts again needlessly, but misses nothing. */
const lateFromSql =
  'select pgquorum.read_fence()::float8 as fence, pgquorum.late_from($1, $2)::text as position';

const recordSql = `insert into pgquorum.late_change
    (origin, position, epoch, commit_time, counter, collection, key, collection_epoch, deleted, row_values, omitted)
  select $1, $2, $3, to_timestamp($4::float8 / 1000), u.counter, u.collection, u.key, u.collection_epoch, u.deleted,
    u.row_values::json, u.omitted::jsonb
  from unnest($5::bigint[], $6::text[], $7::text[], $8::bigint[], $9::boolean[], $10::text[], $11::text[])
    u (counter, collection, key, collection_epoch, deleted, row_values, omitted)
  on conflict do nothing`;

/** A record leaves out larger values. */
const valueBytesMax = 64 * 1024;

interface Answer {
  readonly writerEpoch: number;
  readonly lateFrom: bigint;
  readonly fence: number;
}

export class LateCommits {
  readonly #target: Querying;
  #answer: Answer | undefined;
  /** The last transaction without a record, until the progress has passed it. `end` is null between its batches. */
  #unrecorded: { readonly fence: number; readonly end: Position | null } | undefined;

  constructor(target: Querying) {
    this.#target = target;
  }

  /** If this is set, progress may only be stored while the fence of the target has this value. */
  get fence(): number | undefined {
    return this.#unrecorded?.fence;
  }

  /** Call this for each batch before it is applied. */
  async take(batch: LogBatch, writerEpoch: number): Promise<void> {
    // A position of 0 lasts only until the failover has decided its cut.
    if (this.#answer?.writerEpoch !== writerEpoch || this.#answer.lateFrom === 0n) {
      const { rows } = await this.#target.query<{ fence: number; position: string }>(lateFromSql, [
        batch.origin,
        writerEpoch,
      ]);
      this.#answer = { writerEpoch, lateFrom: BigInt(rows[0]!.position), fence: rows[0]!.fence };
    }
    if (batch.commitLsn >= this.#answer.lateFrom) return this.#record(batch, writerEpoch);
    this.#unrecorded = { fence: this.fence ?? this.#answer.fence, end: batch.position };
  }

  noteStored(position: Position): void {
    if (position >= (this.#unrecorded?.end ?? Infinity)) this.#unrecorded = undefined;
  }

  async #record({ origin, commitLsn, commitTimeMs, changes }: LogBatch, writerEpoch: number): Promise<void> {
    const writes = changes.flatMap((change) => (change.kind === 'write' ? (change.original ?? change) : []));
    const values = writes.map(valuesOf);
    await this.#target.query(recordSql, [
      origin,
      commitLsn,
      writerEpoch,
      commitTimeMs,
      // An operation on CRDT fields keeps the version of its row.
      int8Array(writes.map(({ seen, version }) => BigInt((seen ?? version.clock)[origin] ?? 0))),
      textArray(writes.map(({ collection }) => collection)),
      textArray(writes.map(({ key }) => keyText(key))),
      int8Array(writes.map(({ version }) => collectionEpochOf(version))),
      writes.map(({ version }) => version.deleted),
      textArray(values.map(({ json }) => json)),
      textArray(values.map(({ omitted }) => JSON.stringify(omitted))),
    ]);
  }
}

/** Most readers of JSON would round long numbers. So a value that may have one is given as a string. */
function exactJson(type: string, value: Buffer | null): string {
  const json = jsonValue(type, value);
  const mayBeLong = ['int8', 'numeric'].includes(type) ? /^-?\d/ : /^[^"].*\d{16}|^\d{16}/s;
  return type !== 'float8' && mayBeLong.test(json) ? JSON.stringify(json) : json;
}

/**
 * `json` is null for a delete, and for an operation on CRDT fields. The change log lacks a large value that an update
 * has not changed.
 */
function valuesOf({ row, delta }: WriteChange): { json: string | null; omitted: string[] } {
  const written = row ?? delta;
  const omitted: string[] = [];
  if (written === undefined) return { json: null, omitted };
  const fields: string[] = [];
  for (const [at, { name, type }] of written.table.columns.entries()) {
    const value = written.values[at];
    if (value === undefined || (value?.length ?? 0) > valueBytesMax) omitted.push(name);
    else fields.push(`${JSON.stringify(name)}:${exactJson(type, value)}`);
  }
  return { json: `{${fields.join()}}`, omitted };
}
