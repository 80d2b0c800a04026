/**
 * Converts changes to and from the plain objects that protobufjs encodes as `pgquorum.v1.Change`. Pure.
 *
 * Fields with their default value are left out, as in proto3. When a message is read, protobufjs fills in the defaults.
 */
import type { Enum, Root } from 'protobufjs';
import { PgquorumError, unreachable } from '../../platform/errors/error.ts';
import type { Clock } from '../../model/clocks/clock.ts';
import type { CrdtState } from '../../model/crdt/state.ts';
import type { RememberedRequest } from '../../model/versioning/merge.ts';
import type { Epoch, ShardNumber, Version } from '../../model/versioning/version.ts';
import type { HlcValue, NodeNumber } from '../../model/clocks/dot.ts';
import type {
  Base,
  Change,
  ColumnImage,
  ConflictRecord,
  ConflictState,
  LogBatch,
  RequestRecord,
  RowByRow,
  RowDelta,
  RowImage,
  TableImage,
  WriteChange,
} from '../../model/changes/change.ts';
import { laterColumns } from '../../model/changes/delta.ts';
import { toBinary, toForm, type Int64, type ValueForm } from './column-value.ts';

/** The data that all changes of a transaction share. */
export type Commit = Pick<LogBatch, 'origin' | 'commitTimeMs' | 'commitLsn' | 'afterGap' | 'writerEpoch'>;

/** The place of a change in its transaction. */
export interface TransactionPlace {
  /** Counts from 0. */
  readonly index: number;
  readonly last: boolean;
  readonly rowByRow?: RowByRow;
}

/** The parts of a message that are neither in the change nor in its commit. */
export interface Envelope {
  readonly id: string;
  readonly originName: string;
  /** Absent for a change that is stored without its transaction, such as a parked change. */
  readonly place?: TransactionPlace | undefined;
}

export interface DecodedChange {
  readonly change: Change;
  readonly place?: TransactionPlace;
  readonly origin: NodeNumber;
  readonly originName: string;
  readonly commitTimeMs: number;
  readonly commitLsn: bigint;
}

type Integer = Int64 | number;

interface ClockMessage {
  counters?: Record<string, Integer>;
}
interface VersionMessage {
  epoch: Integer;
  hlc: Integer;
  origin: number;
  counter: Integer;
  clock?: ClockMessage | null;
  deleted: boolean;
  request?: string | null;
  crdtJson?: string | null;
}
interface RequestMessage {
  request: string;
  origin: number;
  counter: Integer;
  hlc: Integer;
  clock?: ClockMessage | null;
}
interface ColumnMessage {
  name: string;
  type: string;
  key: boolean;
  value?: ValueForm | null;
}
interface ConflictMessage {
  id: string;
  collection: string;
  key: string[];
  shard: number;
  kind: number;
  loser?: VersionMessage | null;
  rowJson?: string | null;
  winner?: { origin: number; counter: Integer } | null;
  winnerHlc: Integer;
  state: number;
  stateHlc: Integer;
  stateOrigin: number;
  decidedBy: string;
  reason: string;
}
interface BaseMessage {
  dot?: { origin: number; counter: Integer } | null;
  seen?: ClockMessage | null;
}
export interface ChangeMessage {
  id: string;
  operation: number;
  origin: string;
  originNumber: number;
  commitTimeUs: Integer;
  commitLsn: Integer;
  collection: string;
  key: string[];
  shard: number;
  version?: VersionMessage | null;
  row?: { columns?: ColumnMessage[] } | null;
  delta?: { columns?: ColumnMessage[] } | null;
  base?: BaseMessage | null;
  seen?: ClockMessage | null;
  losers: ConflictMessage[];
  conflict?: ConflictMessage | null;
  requests: RequestMessage[];
  reason: string;
  forConsumers?: boolean;
  transaction?: { index: number; last: boolean; rowByRow: number } | null;
  laterColumns: string[];
  original?: Buffer;
  schemaChange?: { number: Integer; rowJson: string } | null;
  requestJson: string;
}

/**
 * Converts between pgquorum's words and the numbers of an enum in the schema. For example, `update-delete` is
 * CONFLICT_KIND_UPDATE_DELETE.
 */
class Words<W extends string> {
  readonly #name: string;
  readonly #numbers = new Map<string, number>();
  readonly #words = new Map<number, W>();

  constructor(schema: Enum, prefix: string) {
    this.#name = schema.name;
    for (const [name, number] of Object.entries(schema.values)) {
      if (number === 0) continue;
      const word = name.slice(prefix.length).toLowerCase().replaceAll('_', '-') as W;
      this.#numbers.set(word, number);
      this.#words.set(number, word);
    }
  }

  number(word: W): number {
    const found = this.#numbers.get(word);
    if (found === undefined)
      throw new PgquorumError('invariant_broken', `the schema has no ${this.#name} for ${word}`);
    return found;
  }

  word(number: number, unknown?: W): W {
    const found = this.#words.get(number) ?? unknown;
    if (found === undefined)
      throw new PgquorumError(
        'not_supported',
        `a change log message has the ${this.#name} ${number}, which this version does not know`,
      );
    return found;
  }
}

type Operation = 'upsert' | 'delete' | 'conflict' | 'heartbeat' | 'gap' | 'schema' | 'request';

export class ChangeMessages {
  readonly #operations: Words<Operation>;
  readonly #kinds: Words<ConflictRecord['kind']>;
  readonly #states: Words<ConflictState>;
  readonly #reasons: Words<RowByRow>;
  /**
   * The last decoded table description of each collection. All rows of a table share this object, so it can serve as
   * the cache key for the table's prepared statements.
   */
  readonly #tables = new Map<string, TableImage>();

  constructor(schema: Root) {
    this.#operations = new Words(schema.lookupEnum('pgquorum.v1.Operation'), 'OPERATION_');
    this.#kinds = new Words(schema.lookupEnum('pgquorum.v1.ConflictKind'), 'CONFLICT_KIND_');
    this.#states = new Words(schema.lookupEnum('pgquorum.v1.ConflictState'), 'CONFLICT_STATE_');
    this.#reasons = new Words(schema.lookupEnum('pgquorum.v1.RowByRow'), 'ROW_BY_ROW_');
  }

  operation(word: Operation): number {
    return this.#operations.number(word);
  }

  reasonNumber(reason: RowByRow | undefined): number {
    return reason === undefined ? 0 : this.#reasons.number(reason);
  }

  /**
   * A `rowByRow` reason that only a newer version of pgquorum knows is read as `fetched`, which needs no special
   * treatment.
   */
  placeOf({ index, last, rowByRow }: NonNullable<ChangeMessage['transaction']>): TransactionPlace {
    return rowByRow === 0
      ? { index, last }
      : { index, last, rowByRow: this.#reasons.word(rowByRow, 'fetched') };
  }

  message(change: Change, commit: Commit, { id, originName, place: at }: Envelope): Partial<ChangeMessage> {
    const common = {
      id,
      ...commitMessage(commit, originName),
      ...(at === undefined ? {} : { transaction: { ...at, rowByRow: this.reasonNumber(at.rowByRow) } }),
    };
    switch (change.kind) {
      case 'heartbeat':
      case 'gap': {
        const { kind, ...rest } = change;
        return { ...common, operation: this.#operations.number(kind), ...rest };
      }
      case 'schema': {
        const schemaChange = { number: change.number, rowJson: change.row };
        return { ...common, operation: this.#operations.number('schema'), schemaChange };
      }
      case 'request':
        return {
          ...common,
          operation: this.#operations.number('request'),
          requestJson: JSON.stringify(change.record),
        };
      case 'conflict':
        return {
          ...common,
          operation: this.#operations.number('conflict'),
          ...place(change),
          conflict: this.#conflictMessage(change.record),
        };
      case 'write': {
        const message: Partial<ChangeMessage> = {
          ...common,
          operation: this.#operations.number(change.version.deleted ? 'delete' : 'upsert'),
          ...place(change),
          version: versionMessage(change.version),
          losers: change.losers.map((record) => this.#conflictMessage(record)),
          ...rowMessages(change),
        };
        if (change.base !== undefined) message.base = baseMessage(change.base);
        if (change.seen !== null) message.seen = { counters: change.seen };
        if (change.requests.length > 0) message.requests = change.requests.map(requestMessage);
        return message;
      }
      default:
        return unreachable(change);
    }
  }

  change(message: ChangeMessage): DecodedChange {
    return {
      origin: message.originNumber as NodeNumber,
      originName: message.origin,
      commitTimeMs: numberOf(message.commitTimeUs) / 1000,
      commitLsn: BigInt.asUintN(64, bigintOf(message.commitLsn)),
      change: this.#changeOf(message),
      ...(message.transaction ? { place: this.placeOf(message.transaction) } : {}),
    };
  }

  #changeOf(message: ChangeMessage): Change {
    const operation = this.#operations.word(message.operation);
    switch (operation) {
      case 'heartbeat':
        return { kind: 'heartbeat' };
      case 'gap': {
        const { collection, reason, forConsumers } = message;
        return { kind: 'gap', collection, reason, ...(forConsumers === true && { forConsumers }) };
      }
      case 'schema': {
        const { number, rowJson } = present(message.schemaChange, 'schema_change');
        return { kind: 'schema', number: numberOf(number), row: rowJson };
      }
      case 'request':
        return { kind: 'request', record: JSON.parse(message.requestJson) as RequestRecord };
      case 'conflict':
        return {
          kind: 'conflict',
          ...placeOf(message),
          record: this.#record(present(message.conflict, 'conflict')),
        };
      case 'upsert':
      case 'delete': {
        const { collection, row, delta, base } = message;
        const image = row ? this.#row(collection, row.columns ?? [], valueOf) : null;
        return {
          kind: 'write',
          ...placeOf(message),
          version: versionOf(present(message.version, 'version')),
          ...rowsOf(image, message),
          ...(delta ? { delta: this.#row(collection, delta.columns ?? [], sentValueOf) } : {}),
          ...(base ? { base: baseOf(base) } : {}),
          seen: message.seen ? clockOf(message.seen) : null,
          losers: message.losers.map((record) => this.#record(record)),
          requests: message.requests.map(requestOf),
        };
      }
      default:
        return unreachable(operation);
    }
  }

  #row<V>(collection: string, columns: readonly ColumnMessage[], read: (column: ColumnMessage) => V) {
    let table = this.#tables.get(collection);
    if (table === undefined || !describes(table, columns)) {
      table = {
        collection,
        columns: columns.map(({ name, type, key }): ColumnImage => ({ name, type, isKey: key })),
      };
      this.#tables.set(collection, table);
    }
    return { table, values: columns.map(read) };
  }

  #conflictMessage(record: ConflictRecord): ConflictMessage {
    const message: ConflictMessage = {
      id: record.id,
      ...place(record),
      kind: this.#kinds.number(record.kind),
      loser: versionMessage(record.loser),
      winner: { origin: record.winner.dot.origin, counter: record.winner.dot.counter },
      winnerHlc: int64(record.winner.hlc),
      state: this.#states.number(record.state),
      stateHlc: int64(record.stateHlc),
      stateOrigin: record.stateOrigin,
      decidedBy: record.decidedBy,
      reason: record.reason,
    };
    if (record.row !== null) message.rowJson = record.row;
    return message;
  }

  #record(message: ConflictMessage): ConflictRecord {
    const winner = present(message.winner, 'winner');
    return {
      id: message.id,
      ...placeOf(message),
      kind: this.#kinds.word(message.kind),
      loser: versionOf(present(message.loser, 'loser')),
      row: ownText(message, 'rowJson'),
      winner: {
        dot: { origin: winner.origin as NodeNumber, counter: numberOf(winner.counter) },
        hlc: bigintOf(message.winnerHlc) as HlcValue,
      },
      state: this.#states.word(message.state),
      stateHlc: bigintOf(message.stateHlc) as HlcValue,
      stateOrigin: message.stateOrigin as NodeNumber,
      decidedBy: message.decidedBy,
      reason: message.reason,
    };
  }
}

// --- the parts ---

export const commitMessage = (commit: Commit, originName: string) => ({
  origin: originName,
  originNumber: commit.origin,
  commitTimeUs: Math.round(commit.commitTimeMs * 1000),
  commitLsn: int64(commit.commitLsn),
});

interface Place {
  readonly collection: string;
  readonly key: readonly string[];
  readonly shard: number;
}

const place = ({ collection, key, shard }: Place): { collection: string; key: string[]; shard: number } => ({
  collection,
  key: key as string[],
  shard,
});
const placeOf = ({ collection, key, shard }: Place) => ({ collection, key, shard: shard as ShardNumber });

function versionMessage(version: Version): VersionMessage {
  const message: VersionMessage = {
    epoch: int64(version.epoch),
    hlc: int64(version.hlc),
    origin: version.dot.origin,
    counter: version.dot.counter,
    clock: { counters: version.clock },
    deleted: version.deleted,
  };
  if (version.request !== null) message.request = version.request;
  if (version.crdt !== null && version.crdt !== undefined) message.crdtJson = JSON.stringify(version.crdt);
  return message;
}

function versionOf(message: VersionMessage): Version {
  const crdt = ownText(message, 'crdtJson');
  return {
    epoch: bigintOf(message.epoch) as Epoch,
    hlc: bigintOf(message.hlc) as HlcValue,
    dot: { origin: message.origin as NodeNumber, counter: numberOf(message.counter) },
    clock: clockOf(message.clock ?? {}),
    deleted: message.deleted,
    request: ownText(message, 'request'),
    crdt: crdt === null ? null : (JSON.parse(crdt) as CrdtState),
  };
}

function requestMessage({ request, dot, hlc, clock }: RememberedRequest): RequestMessage {
  const message: RequestMessage = { request, origin: dot.origin, counter: dot.counter, hlc: int64(hlc) };
  if (clock !== undefined) message.clock = { counters: clock };
  return message;
}

const requestOf = ({ request, origin, counter, hlc, clock }: RequestMessage): RememberedRequest => ({
  request,
  dot: { origin: origin as NodeNumber, counter: numberOf(counter) },
  hlc: bigintOf(hlc) as HlcValue,
  ...(clock ? { clock: clockOf(clock) } : {}),
});

const baseMessage = (base: Base | null): BaseMessage =>
  base === null
    ? {}
    : { dot: base.dot, ...(base.seen === undefined ? {} : { seen: { counters: base.seen } }) };

function baseOf({ dot, seen }: BaseMessage): Base | null {
  if (!dot) return null;
  return {
    dot: { origin: dot.origin as NodeNumber, counter: numberOf(dot.counter) },
    ...(seen ? { seen: clockOf(seen) } : {}),
  };
}

function clockOf({ counters }: ClockMessage): Clock {
  const clock: Record<string, number> = {};
  for (const node in counters) clock[node] = numberOf(counters[node]!);
  return clock;
}

/**
 * Returns the message fields for the whole row, or for the delta (a row with some columns left out). `shown` is the
 * whole row that was read later for consumers outside the cluster. The delta may have been merged with another delta
 * since then, so the delta's values and table override `shown`.
 */
function rowMessages(change: WriteChange): Partial<ChangeMessage> {
  const { row, delta, shown } = change;
  if (row !== null) return { row: { columns: columnMessages(row) } };
  const later = shown === undefined || (delta ?? shown).table !== shown.table ? [] : laterColumns(change);
  if (later.length === 0) return delta === undefined ? {} : { delta: { columns: columnMessages(delta) } };
  const values = shown!.values.map((value, at) =>
    delta?.values[at] === undefined ? value : delta.values[at],
  );
  return { row: { columns: columnMessages({ table: shown!.table, values }) }, laterColumns: later };
}

/**
 * The reverse of `rowMessages`. If some columns of the row were read from a later state (`laterColumns`), this function
 * rebuilds the delta or the CRDT operation that the WAL had.
 */
function rowsOf(
  row: RowImage | null,
  { laterColumns: later, base }: ChangeMessage,
): Pick<WriteChange, 'row' | 'delta' | 'shown'> {
  if (row === null || later.length === 0) return { row };
  if (base?.seen) return { row: null, shown: row };
  const { table } = row;
  const values = row.values.map((value, at) => (later.includes(table.columns[at]!.name) ? undefined : value));
  return { row: null, delta: { table, values }, shown: row };
}

function columnMessages({ table, values }: RowDelta): ColumnMessage[] {
  return table.columns.map(({ name, type, isKey }, at) => ({
    name,
    type,
    key: isKey,
    ...(values[at] === undefined ? {} : { value: toForm(type, values[at]) }),
  }));
}

function describes(table: TableImage, columns: readonly ColumnMessage[]): boolean {
  if (table.columns.length !== columns.length) return false;
  return table.columns.every((column, at) => {
    const found = columns[at]!;
    return column.name === found.name && column.type === found.type && column.isKey === found.key;
  });
}

const sentValueOf = (column: ColumnMessage): Buffer | null | undefined =>
  column.value ? valueOf(column) : undefined;

function valueOf({ name, type, value }: ColumnMessage): Buffer | null {
  const binary = value ? toBinary(type, value) : undefined;
  if (binary === undefined)
    throw new PgquorumError(
      'not_supported',
      `the column ${name} of type ${type} in a change log message has a format that this version does not know`,
    );
  return binary;
}

/**
 * Reads an optional text. If the field is absent, protobufjs has a default value on the prototype, which must not be
 * used.
 */
function ownText<K extends string>(message: { [P in K]?: string | null }, name: K): string | null {
  return Object.prototype.hasOwnProperty.call(message, name) ? (message[name] ?? null) : null;
}

function present<T>(part: T | null | undefined, name: string): T {
  if (part === null || part === undefined)
    throw new PgquorumError('invariant_broken', `a change log message has no ${name}`);
  return part;
}

// --- 64 bits ---

const int64 = (value: bigint): Int64 => ({
  low: Number(BigInt.asIntN(32, value)),
  high: Number(BigInt.asIntN(32, value >> 32n)),
  unsigned: false,
});

/** Reads the value as a signed integer. */
const bigintOf = (value: Integer): bigint =>
  typeof value === 'number' ? BigInt(value) : (BigInt(value.high | 0) << 32n) | BigInt(value.low >>> 0);

/** Converts to a number. Use it only for counters and times, which stay below 2^53. */
const numberOf = (value: Integer): number =>
  typeof value === 'number' ? value : value.high * 2 ** 32 + (value.low >>> 0);
