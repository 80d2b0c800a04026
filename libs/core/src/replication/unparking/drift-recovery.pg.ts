/**
 * Recovers parked changes after schema drift. When origin and target have the same columns again, the parked rows still
 * have the old columns and can never be applied as they are. So the current states of their keys are copied from the
 * origin. These states have usually seen the parked changes, which are then deleted. If the origin's table was
 * replaced, its states may not have seen some of the changes. Those changes are applied without the dropped columns.
 */
import { keyText, type TableImage } from '../../model/changes/change.ts';
import { noteLostPartition } from '../../tables/partitions.pg.ts';
import { columnsFrom } from '../../postgres/columns.pg.ts';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { isUnreachable } from '../../postgres/classify.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { covers, includes, type Clock } from '../../model/clocks/clock.ts';
import { NodeCopy } from '../copy/copy.pg.ts';
import { CollectionStatements } from '../apply/target/collection-statements.pg.ts';
import { removeParked, type Flow, type ParkedChange } from '../apply/parking/parking.pg.ts';
import type { ApplySession } from '../apply/target/session.pg.ts';
import { readVersion } from '../apply/transaction/local-states.pg.ts';
import { readVersionsSql } from '../apply/transaction/statements.ts';
import { hasCode } from '../../platform/errors/error.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import type { LogKind } from '../../model/names.ts';

/** How often the columns of origin and target are compared while a collection has schema drift. */
const compareEveryMs = 2000;
/**
 * The pause after an error, for example if the origin is unreachable or the target refuses states. Each attempt may
 * take long, and other collections wait meanwhile.
 */
const laterMs = 10_000;
const answerWithinMs = 5000;

const shapeSql = `select coalesce(jsonb_object_agg(a.name, a."baseType" || a.generated::text), '{}')::text as shape
  from pgquorum.collection c join ${columnsFrom('baseType', 'generated')} a
    on a.relation = to_regclass(format('%I.%I', c.table_schema, c.table_name))
  where c.name = $1`;

/** A change that the current state of its key has not replaced. */
export interface LeftChange extends ParkedChange {
  /** The target has refused that state, for example because it needs a later change of another row. */
  readonly isStateRefused: boolean;
}

export class DriftRecovery {
  readonly #options: ParkedDrainOptions;
  /** The earliest time of the next attempt, for each flow (the parked changes of one collection from one origin). */
  readonly #nextMs = new Map<string, number>();

  constructor(options: ParkedDrainOptions) {
    this.#options = options;
  }

  /**
   * Returns the changes of one flow that must still be applied, with the columns that the tables have now. Returns null
   * if the tables still differ, or if the states cannot be copied now.
   */
  async recover(
    session: ApplySession,
    {
      flow,
      parked,
    }: { readonly flow: Pick<Flow, 'origin' | 'collection'>; readonly parked: readonly ParkedChange[] },
    signal: AbortSignal,
  ): Promise<readonly LeftChange[] | null> {
    const origin = this.#options.nodes.find(({ number }) => (number as number) === flow.origin);
    const name = `${flow.origin} ${flow.collection}`;
    if (origin === undefined || monotonicMs() < (this.#nextMs.get(name) ?? 0)) return null;
    this.#nextMs.set(name, monotonicMs() + compareEveryMs);
    try {
      if (!(await this.#sameShape(origin, flow.collection))) return null;
      this.#nextMs.delete(name);
      return await this.#replace(session, { origin, parked }, signal);
    } catch (cause) {
      signal.throwIfAborted();
      // After any error, continue with the changes of other collections.
      if (!isUnreachable(cause) && !hasCode(cause, 'not_ready', 'schema_drift', 'timeout'))
        this.#options.logger.error(
          { err: cause, collection: flow.collection },
          'the rows of parked changes cannot be copied',
        );
      this.#nextMs.set(name, monotonicMs() + laterMs);
      return null;
    }
  }

  async #replace(
    session: ApplySession,
    { origin, parked }: { readonly origin: ClusterNode; readonly parked: readonly ParkedChange[] },
    signal: AbortSignal,
  ): Promise<LeftChange[]> {
    const { collection } = parked[0]!.change;
    const keys = new Map(parked.map(({ change }) => [keyText(change.key), change.key]));
    const { cluster, target, logger } = this.#options;
    await using copy = await NodeCopy.open({ cluster, source: origin, target, logger, signal });
    const refused = new Set<string>();
    let isRowless = false;
    for await (const step of copy.keys(collection, [...keys.values()])) {
      isRowless ||= step.rowless.length > 0;
      for (const { key } of step.refused) refused.add(keyText(key));
      if (step.refused.length > 0)
        logger.warn(
          { collection, reason: step.refused[0]!.reason },
          'a row that was copied in place of parked changes was refused',
        );
    }
    // The changes may wait for a partition that the origin has dropped. The origin must write tombstones for its rows,
    // because only those can replace the changes.
    if (isRowless) await noteLostPartition(copy.client, collection);
    const seen = await this.#seen(session, collection, [...keys.values()]);
    const isDone = ({ change }: ParkedChange): boolean => {
      const here = seen.get(keyText(change.key)) ?? {};
      return change.kind === 'write' && covers(here, change.version.dot) && includes(here, change.seen ?? {});
    };
    const done = parked.filter(isDone);
    if (done.length > 0) {
      await removeParked(
        session,
        done.map(({ id }) => id),
      );
      logger.info(
        { collection, changes: done.length },
        'replaced parked changes of an older table definition by the current rows of their origin',
      );
    }
    const { columns } = await session.catalog.table(collection);
    const names = new Set(columns.map(({ name }) => name));
    return parked
      .filter((row) => !isDone(row))
      .map((row) => ({ ...withColumns(row, names), isStateRefused: refused.has(keyText(row.change.key)) }));
  }

  async #sameShape(origin: ClusterNode, collection: string): Promise<boolean> {
    const [there, here] = await Promise.all([
      this.#shape(origin.address, collection),
      this.#shape(this.#options.target.address, collection),
    ]);
    return there === here;
  }

  async #shape(node: NodeAddress, collection: string): Promise<string> {
    return withConnection(node, { application: 'pgquorum drift', answerWithinMs }, async (client) => {
      return (await client.query<{ shape: string }>(shapeSql, [collection])).rows[0]!.shape;
    });
  }

  async #seen(
    session: ApplySession,
    collection: string,
    keys: readonly (readonly string[])[],
  ): Promise<Map<string, Clock>> {
    session.catalog.forget(collection);
    const table = await session.catalog.table(collection);
    const { rows } = await session.client.query<unknown[]>({
      text: readVersionsSql(table),
      values: new CollectionStatements(session, table).keyArrays(keys),
      rowMode: 'array',
    });
    const width = table.key.length;
    return new Map(
      rows.map((row) => [keyText(row.slice(0, width) as string[]), readVersion(row.slice(width)).seen]),
    );
  }
}

function withColumns(parked: ParkedChange, names: ReadonlySet<string>): ParkedChange {
  const { change } = parked;
  if (change.kind !== 'write') return parked;
  const cut = <V>({ table, values }: { readonly table: TableImage; readonly values: readonly V[] }) => ({
    table: { ...table, columns: table.columns.filter(({ name }) => names.has(name)) },
    values: values.filter((_, at) => names.has(table.columns[at]!.name)),
  });
  if (change.delta !== undefined) return { ...parked, change: { ...change, delta: cut(change.delta) } };
  return change.row === null ? parked : { ...parked, change: { ...change, row: cut(change.row) } };
}

export interface ParkedDrainOptions {
  readonly cluster: string;
  readonly log: LogKind;
  readonly target: ClusterNode;
  readonly nodes: readonly ClusterNode[];
  readonly logger: Logger;
  /**
   * How long a row may wait for a change of another row, because of a unique index or foreign key. The time counts only
   * while no collection is paused and no edge lags, because either could still bring that change. Default: one minute.
   */
  readonly otherWithinMs?: number;
  /** How often parked changes are retried. Default: half a second. */
  readonly roundMs?: number;
  /** Called when parked changes are being retried, by this process or by another one that holds the lock. */
  readonly onHealthy?: () => void;
}
