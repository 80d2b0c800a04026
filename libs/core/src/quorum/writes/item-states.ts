/**
 * The state of each item of one write request, and the transitions that all kinds of writes share. coordination.ts and
 * its protocols work on these states. docs/internals/quorum-write.md has the diagram, with the numbers of the steps.
 */
import type { Dot } from '../../model/clocks/dot.ts';
import { hasCode, PgquorumError } from '../../platform/errors/error.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import type { KeyItem } from '../replica/writes.ts';
import { withAcks, type Acknowledgement } from './acknowledgement.ts';
import type { Written } from './request.ts';
import type { Attempt, Committed, Outcomes, Redirected, RepeatRisk, WriteKind } from './write-kind.ts';

export type ItemState =
  | { readonly kind: 'unwritten' }
  | { readonly kind: 'in-doubt' }
  | { readonly kind: 'committed'; readonly commit: Committed }
  | {
      readonly kind: 'unverified';
      readonly commit: Committed;
      readonly acknowledgement: Acknowledgement;
      /** One of these writes must have won. A dot identifies a write by its node and a counter. */
      readonly tries: readonly Dot[];
    }
  | {
      readonly kind: 'outvoted';
      readonly commit: Committed;
      readonly acknowledgement: Acknowledgement;
      readonly verdict: 'outvoted' | 'undecided';
    }
  | {
      readonly kind: 'contested';
      readonly commit: Committed;
      readonly result: Written;
      readonly winners: NonNullable<Acknowledgement['winners']>;
    }
  | {
      readonly kind: 'endangered';
      readonly commit: Committed;
      readonly result: Written;
      readonly remedy: Remedy;
    }
  | { readonly kind: 'acknowledged'; readonly commit: Committed; readonly result: Written }
  | { readonly kind: 'failed'; readonly commit?: Committed | undefined; readonly error: PgquorumError };

export type State<K extends ItemState['kind']> = Extract<ItemState, { readonly kind: K }>;
export type FinalState = State<'acknowledged' | 'failed'>;

/** The gateway applies a remedy to a write that may lose against an older one, unless a winner fulfils the request. */
export type Remedy =
  | { readonly kind: 'write-again' }
  /** An earlier try has taken effect, so a second write is not allowed. */
  | { readonly kind: 'acknowledge' }
  /** An earlier try may have taken effect, so a second write is not allowed. */
  | { readonly kind: 'fail'; readonly error: PgquorumError };

export class ItemStates<T extends KeyItem = KeyItem> {
  attempt: Attempt;
  readonly writeKind: WriteKind<T>;
  readonly items: readonly T[];
  /** The writes that step 5 has found to have lost, by `writeName`. They no longer count as earlier tries. */
  readonly lostTries = new Set<string>();
  /** The last redirect of each item, by id. */
  readonly redirects = new Map<string, Redirected>();
  readonly #states = new Map<string, ItemState>();

  constructor(attempt: Attempt, writeKind: WriteKind<T>, items: readonly T[]) {
    this.attempt = attempt;
    this.writeKind = writeKind;
    this.items = items;
    for (const { id } of items) this.set(id, { kind: 'unwritten' });
  }

  get(id: string): ItemState {
    return this.#states.get(id)!;
  }

  set(id: string, state: ItemState): void {
    this.#states.set(id, state);
  }

  finalOf(id: string): FinalState {
    const state = this.get(id);
    if (state.kind === 'acknowledged' || state.kind === 'failed') return state;
    throw new PgquorumError('internal', `a write has ended in the state ${state.kind}`);
  }

  itemsIn<K extends ItemState['kind']>(kind: K): { readonly item: T; readonly state: State<K> }[] {
    return this.items
      .filter(({ id }) => this.get(id).kind === kind)
      .map((item) => ({ item, state: this.get(item.id) as State<K> }));
  }

  /** Those of the items that still need a node to commit them. */
  uncommitted(items = this.items): T[] {
    return items.filter(({ id }) => this.#needsCommit(id));
  }

  #needsCommit(id: string): boolean {
    const { kind } = this.get(id);
    return kind === 'unwritten' || kind === 'in-doubt';
  }

  /** The commits that are known. A failed item may have one too. */
  commits(): Committed[] {
    return [...this.#states.values()]
      .map((state) => ('commit' in state ? state.commit : undefined))
      .filter((commit) => commit !== undefined);
  }

  repeatRiskOf(item: T): RepeatRisk {
    return this.writeKind.repeatRisk?.(item) ?? 'none';
  }

  /** The end of steps 2 and 3. */
  recordOutcomes(outcomes: Outcomes): void {
    for (const [id, outcome] of outcomes) {
      if ('target' in outcome) {
        this.redirects.set(id, outcome);
      } else if ('error' in outcome) {
        // The commit that is in doubt may itself have caused the refusal, for example by deleting the row.
        const isCertain = this.get(id).kind === 'unwritten' || outcome.isRecorded === true;
        this.refuse(id, isCertain ? outcome.error : outcomeUnknown(outcome.error));
      } else if (isRecorded(outcome)) {
        // A request record is stored only after the row has reached the consistency level.
        this.set(id, { kind: 'acknowledged', commit: outcome, result: outcome.result });
      } else {
        this.set(id, { kind: 'committed', commit: outcome });
      }
    }
  }

  refuse(id: string, error: PgquorumError): void {
    // The router fails a whole group of items. An item whose earlier try was found meanwhile keeps that outcome.
    if (this.#needsCommit(id)) this.set(id, { kind: 'failed', error });
  }

  /** The end of step 4, for the items that are still `committed`. */
  recordAcknowledgements(acknowledgements: ReadonlyMap<string, Acknowledgement>): void {
    for (const item of this.items) {
      const state = this.get(item.id);
      if (state.kind !== 'committed') continue;
      const { commit } = state;
      const acknowledgement = acknowledgements.get(item.id)!;
      const tries = this.#triesToVerify(commit);
      if (tries.length > 0) this.set(item.id, { kind: 'unverified', commit, acknowledgement, tries });
      else this.set(item.id, this.afterReplication(item, commit, acknowledgement));
    }
  }

  /** Returns the writes of which one must have won against concurrent writes, or none if the item may lose. */
  #triesToVerify({ onLoss }: Committed): readonly Dot[] {
    switch (onLoss.kind) {
      case 'accept':
        // The usual case. Concurrent writes are all acknowledged, and the loser is kept as a conflict.
        return [];
      case 'redo-if-leased':
        // An earlier try. A former writer of the shard may have committed it, unseen by the next writer.
        return this.attempt.collection.writers === undefined ? [] : onLoss.tries;
      case 'fail':
        // An earlier try with If-Match. Another write may have replaced the same version.
        return onLoss.tries;
    }
  }

  afterReplication(
    item: T,
    commit: Committed,
    acknowledgement: Acknowledgement,
  ): FinalState | State<'contested'> {
    const isRepeatable = commit.write.kind === 'found' || this.repeatRiskOf(item) !== 'applied-twice';
    // This is an error if a lease is over, or if too few replicas have the write and the caller accepts no lower level.
    const result = withAcks(this.attempt, commit.result, acknowledgement, isRepeatable);
    if ('error' in result) return { kind: 'failed', commit, error: result.error };

    const { winners, reached } = acknowledgement;
    // A write that was degraded to ONE promises no order.
    if (winners === undefined || winners.size === 0 || reached === 'one')
      return { kind: 'acknowledged', commit, result };
    return { kind: 'contested', commit, result, winners };
  }

  /** The end of a write that is committed, but may lose against an older one. That is all that ONE promises. */
  failOrDegrade(commit: Committed, result: Written, error: PgquorumError): FinalState {
    return this.attempt.onTimeout === 'degrade' && error.entry.retry
      ? { kind: 'acknowledged', commit, result: { ...result, reached: 'one' } }
      : { kind: 'failed', commit, error };
  }
}

/** Whether the write is from an earlier try, and has a request record. */
export const isRecorded = ({ write, record }: Committed): boolean =>
  write.kind === 'found' && record !== undefined;

/** Another write has fulfilled the request. It may be replaced before a retry comes, so a record must say so. */
export function withRequestRecord(commit: Committed): Committed {
  const { id, dots } = commit.write;
  const { origin, counter } = dots[0]!;
  return { ...commit, record: { id, origin, counter: String(counter) } };
}

export const outcomeUnknown = (cause: unknown): PgquorumError =>
  hasCode(cause, 'write_outcome_unknown')
    ? cause
    : new PgquorumError(
        'write_outcome_unknown',
        hasCondition(cause, 'may_not_count')
          ? 'the write may be committed or may have lost a conflict, and a trigger would count a second write too'
          : 'the connection was lost during the commit, and no other node could repeat the write',
        { cause },
      );
