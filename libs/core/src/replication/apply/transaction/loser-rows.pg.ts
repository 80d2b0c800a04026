/**
 * Collects the rows of all losers in a batch and creates their conflict records. After two nodes were disconnected,
 * there may be as many losers as writes.
 */
import { wallClockMs } from '../../../platform/runtime.ts';
import {
  keyText,
  type ConflictRecord,
  type RowImage,
  type WriteChange,
} from '../../../model/changes/change.ts';
import { hlcFromMs } from '../../../model/clocks/hlc.ts';
import { conflictId, decisionOf, droppedTryRecord, lossId } from '../../../model/changes/conflict-record.ts';
import type { Stamped } from '../../../model/versioning/merge.ts';
import type { PurgeHorizon } from '../../../model/versioning/purge.ts';
import type { ShardNumber } from '../../../model/versioning/version.ts';
import { dotText, sameDot, type Dot, type NodeNumber } from '../../../model/clocks/dot.ts';
import { arrayOf, textArray } from '../../../postgres/binary-array.ts';
import { awaitAll } from '../../../postgres/await-all.ts';
import type { LocalVersion } from './key-work.ts';
import { recordedVersions, unrecordedTries, type KeyPlan, type NewLoser, type RowSource } from './plan.ts';
import type { ApplySession } from '../target/session.pg.ts';
import { incomingJsonSql, localJsonSql, rowJsonSql } from './statements.ts';
import { matchColumns, valuesFor } from '../target/target.pg.ts';
import { parameterSql, type TargetColumn, type TargetTable } from '../target/target-table.ts';
import { ownColumns } from '../../../model/columns/state.ts';

/** Rows as JSON. `local`: rows of this node, by key. `incoming`: rows that came with the changes. */
interface Rows {
  readonly local: ReadonlyMap<string, string>;
  readonly incoming: ReadonlyMap<RowImage, string>;
}

interface Losing {
  readonly work: {
    readonly key: readonly string[];
    readonly shard: number;
    readonly writes: readonly WriteChange[];
  };
  readonly plan: KeyPlan;
  readonly local: LocalVersion | undefined;
  readonly horizon: PurgeHorizon;
}

export class LoserRows {
  private readonly session: ApplySession;
  private readonly table: TargetTable;
  private readonly losing: readonly Losing[];

  constructor(session: ApplySession, table: TargetTable, losing: readonly Losing[]) {
    this.session = session;
    this.table = table;
    this.losing = losing;
  }

  async records(): Promise<ConflictRecord[]> {
    const rows: Rows = { local: await this.localRows(), incoming: await this.incomingRows() };
    const { local } = rows;
    const records: ConflictRecord[] = [];
    for (const losing of this.losing) {
      const { work, plan } = losing;
      for (const newLoser of plan.newLosers) {
        const { version } = newLoser.loser;
        // The row was deleted without firing the triggers, and another write of the batch has seen its version. Create
        // no conflict record: it would be closed at once and would hold nothing to restore.
        if (newLoser.loser.row.kind === 'local' && !version.deleted && !local.has(keyText(work.key)))
          if (plan.superseded.some((dot) => sameDot(dot, version.dot))) continue;
        const received = this.received(work.writes, version.dot);
        const row =
          received !== null ? received.row : version.deleted ? null : this.row(work, newLoser.loser, rows);
        records.push(received?.kind === 'clash' ? received : this.record(work, plan, newLoser, row));
      }
      for (const stamped of plan.returned) {
        const received = this.received(work.writes, stamped.version.dot);
        const row = received !== null ? received.row : this.row(work, stamped, rows);
        records.push(this.returned(losing, stamped, row));
      }
      for (const stamped of unrecordedTries(plan))
        if (stamped.row.kind !== 'local' || local.has(keyText(work.key)))
          records.push(this.droppedTry(losing, stamped, this.row(work, stamped, rows)));
    }
    return records;
  }

  /** Returns the conflict record of this version, if it arrived with a whole state. */
  private received(writes: readonly WriteChange[], dot: Dot): ConflictRecord | null {
    for (const write of writes)
      for (const record of write.losers) if (sameDot(record.loser.dot, dot)) return record;
    return null;
  }

  private row(work: Losing['work'], stamped: Stamped<RowSource>, { local, incoming }: Rows): string {
    const source = stamped.row;
    const found =
      source.kind === 'incoming' ? incoming.get(work.writes[source.at]!.row!) : local.get(keyText(work.key));
    if (found === undefined)
      throw new Error(`the row of losing version ${dotText(stamped.version.dot)} is missing`);
    return found;
  }

  /** Returns incoming rows as JSON. One statement converts all rows that have the same columns. */
  private async incomingRows(): Promise<Map<RowImage, string>> {
    const images = this.losing.flatMap(({ work, plan }) =>
      recordedVersions(plan).flatMap(({ row }) =>
        row.kind === 'incoming' ? (work.writes[row.at]!.row ?? []) : [],
      ),
    );
    const found = new Map<RowImage, string>();
    await awaitAll(
      [...Map.groupBy(images, (image) => image.table)].flatMap(([table, group]) => {
        const columns = matchColumns(this.table, table);
        // Values that cannot be sent in arrays are sent row by row.
        const parts = columns.some((column) => column.goesAlone) ? group.map((image) => [image]) : [group];
        return parts.map((part) => this.textsOf(columns, part, found));
      }),
    );
    return found;
  }

  private async textsOf(
    columns: readonly TargetColumn[],
    images: readonly RowImage[],
    found: Map<RowImage, string>,
  ): Promise<void> {
    const alone = columns.some((column) => column.goesAlone);
    const text = alone
      ? `select (${rowJsonSql(columns, (column, at) => parameterSql(column, at + 1))})::text as row`
      : incomingJsonSql(columns);
    const rowValues = images.map((image) => valuesFor(columns, image));
    const values = alone
      ? rowValues[0]!
      : columns.map((column, at) =>
          arrayOf(
            column.typeOid,
            rowValues.map((row) => row[at]!),
          ),
        );
    const { rows } = await this.session.client.query<{ row: string }>(text, [...values]);
    for (const [at, image] of images.entries()) found.set(image, rows[at]!.row);
  }

  private async localRows(): Promise<Map<string, string>> {
    const wanted = this.losing.filter(({ plan }) =>
      recordedVersions(plan).some(({ row, version }) => row.kind === 'local' && !version.deleted),
    );
    if (wanted.length === 0) return new Map();
    const width = this.table.key.length;
    const result = await this.session.client.query<string[]>({
      text: localJsonSql(this.table),
      values: this.table.key.map((_, at) => textArray(wanted.map(({ work }) => work.key[at]!))),
      rowMode: 'array',
    });
    return new Map(result.rows.map((row) => [keyText(row.slice(0, width)), row[width]!]));
  }

  private record(
    work: Losing['work'],
    plan: KeyPlan,
    newLoser: NewLoser,
    row: string | null,
  ): ConflictRecord {
    const { version } = newLoser.loser;
    const superseded = plan.superseded.some((dot) => sameDot(dot, version.dot));
    const lost = ownColumns(version)?.lost;
    return {
      id: lossId(this.table.collection, keyText(work.key), version),
      collection: this.table.collection,
      key: work.key,
      shard: work.shard as ShardNumber,
      kind: newLoser.kind,
      loser: version,
      row,
      winner: { dot: newLoser.winner.dot, hlc: newLoser.winner.hlc },
      state: superseded ? 'superseded' : 'open',
      stateHlc: newLoser.winner.hlc,
      stateOrigin: newLoser.winner.dot.origin,
      ...decisionOf(newLoser.winner.dot, lost),
    };
  }

  private droppedTry(
    { work, plan, local }: Losing,
    { version }: Stamped<RowSource>,
    row: string,
  ): ConflictRecord {
    const place = { collection: this.table.collection, key: work.key, shard: work.shard as ShardNumber };
    return droppedTryRecord(place, { version, row }, (plan.winner ?? local!).version);
  }

  /**
   * Creates the record of a purged version that has arrived again. The tombstone that won over this version is purged
   * too, so the purge horizon is recorded as the winner. The tombstone had seen this version, so the record is closed
   * from the start.
   */
  private returned(
    { work, horizon }: Losing,
    { version }: Stamped<RowSource>,
    row: string | null,
  ): ConflictRecord {
    return {
      id: conflictId(this.table.collection, keyText(work.key), version.dot),
      collection: this.table.collection,
      key: work.key,
      shard: work.shard as ShardNumber,
      kind: 'returned',
      loser: version,
      row,
      winner: {
        dot: { origin: version.dot.origin, counter: horizon.clock[version.dot.origin as number]! },
        hlc: horizon.hlc,
      },
      state: 'superseded',
      stateHlc: hlcFromMs(wallClockMs()),
      stateOrigin: this.session.localNumber as NodeNumber,
      decidedBy: 'purge',
      reason: `${dotText(version.dot)} arrived again after it had been purged with its key`,
    };
  }
}
