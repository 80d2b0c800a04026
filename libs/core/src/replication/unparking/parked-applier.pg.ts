/**
 * Applies parked changes, and removes them in the same transaction. A change may omit unchanged values. If this node
 * lacks these values, the key's whole state is fetched from another node and applied instead. The change stays parked
 * until that succeeds. If no node sends the state, the one that was stored earlier is used (whole-states.pg.ts).
 */
import type { DataChange, WriteChange } from '../../model/changes/change.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { countRowByRow } from '../../platform/observability/row-by-row.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import { removeParked, type ParkedChange } from '../apply/parking/parking.pg.ts';
import { RowsNeeded } from '../apply/target/outcomes.ts';
import type { ApplySession } from '../apply/target/session.pg.ts';
import { applyTransaction, type RetryRequest } from '../apply/transaction/transaction.pg.ts';
import { StateFetcher, type Peer } from './state-fetcher.pg.ts';
import { readWholeStates, WholeStates } from './whole-states.pg.ts';

interface ParkedApplierOptions {
  readonly target: Pick<Peer, 'name'>;
  readonly nodes: readonly Peer[];
  readonly logger: Logger;
}

export class ParkedApplier implements AsyncDisposable {
  /** Shares the connections to the other nodes. */
  readonly wholeStates: WholeStates;
  readonly #peers: readonly Peer[];
  readonly #options: ParkedApplierOptions;
  readonly #fetcher: StateFetcher;
  /**
   * Maps each change to its fetched state, or to null if none was found. Each round reads the parked changes again as
   * new objects, so an entry lasts only while one page of changes is being tried.
   */
  readonly #states = new WeakMap<DataChange, WriteChange | null>();
  /** Maps the id of a parked change to the first and the last time at which no node had its row. */
  readonly #absent = new Map<string, { readonly firstMs: number; readonly lastMs: number }>();

  constructor(options: ParkedApplierOptions) {
    this.#options = options;
    this.#fetcher = new StateFetcher(options);
    this.#peers = options.nodes.filter(({ name }) => name !== options.target.name);
    this.wholeStates = new WholeStates(this.#fetcher, this.#peers);
  }

  /** Applies all of the changes or none. */
  async apply(
    session: ApplySession,
    parked: readonly ParkedChange[],
    how: Pick<RetryRequest, 'lockTimeoutMs' | 'actions'>,
  ): Promise<void> {
    const changes = parked.map(({ change }) => this.#states.get(change) ?? change);
    const ids = parked.map(({ id }) => id);
    try {
      await applyTransaction(session, {
        kind: 'retry',
        ...how,
        changes,
        sendStatements: () => removeParked(session, ids),
      });
    } catch (cause) {
      if (!(cause instanceof RowsNeeded) || !(await this.#fetch(session, parked, cause))) throw cause;
      return this.apply(session, parked, how);
    }
    countRowByRow(this.#options.target.name, 'fetched', parked.filter((row) => this.isFetched(row)).length);
    for (const row of parked) this.forget(row);
  }

  /** Returns true if it has found a state. */
  async #fetch(
    { client }: ApplySession,
    parked: readonly ParkedChange[],
    { needed }: RowsNeeded,
  ): Promise<boolean> {
    const wanted = needed.map(({ change }) => change).filter((change) => !this.#states.has(change));
    if (wanted.length === 0) return false;
    const { states, absent } = await this.#fetcher.fetch(wanted, this.#peers);
    for (const change of wanted) this.#states.set(change, states.get(change) ?? null);
    const asked = new Set<DataChange>(wanted);
    const nowhere = new Set<DataChange>(absent);
    const unsent = parked.filter((row) => asked.has(row.change) && !this.isFetched(row));
    const stored = await readWholeStates(
      client,
      'parked',
      unsent.map(({ id }) => id),
    );
    for (const { id, change } of unsent) this.#states.set(change, stored.get(id) ?? null);
    const lastMs = monotonicMs();
    for (const { id, change } of parked)
      if (nowhere.has(change) && !stored.has(id))
        this.#absent.set(id, { firstMs: this.#absent.get(id)?.firstMs ?? lastMs, lastMs });
      else if (asked.has(change)) this.#absent.delete(id);
    return states.size + stored.size > 0;
  }

  isFetched({ change }: ParkedChange): boolean {
    return (this.#states.get(change) ?? null) !== null;
  }

  /** Whether all other nodes have said, for longer than `forMs`, that they do not have the row of the change. */
  isAbsent({ id }: ParkedChange, forMs: number): boolean {
    const absent = this.#absent.get(id);
    return absent !== undefined && absent.lastMs - absent.firstMs > forMs;
  }

  /** Call this when the change is no longer parked. */
  forget({ id }: ParkedChange): void {
    this.#absent.delete(id);
  }

  /** Closes the connections to other nodes. They are opened again when they are needed. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.#fetcher[Symbol.asyncDispose]();
  }
}
