/**
 * Applies a dead letter on its node, with the same merge rules as for changes from the change log. So the change takes
 * its correct place among later writes.
 *
 * The change is applied and the dead letter removed in one transaction. So either both happen or neither, and of two
 * replays, or a replay and a discard, only one succeeds. If the change fails again, the dead letter stays, with the new
 * reason.
 */
import {
  ApplySession,
  applyTogether,
  applyTransaction,
  oneTransactionLimit,
  readWholeStates,
  StateFetcher,
  type Obstacle,
} from '../../replication/index.pg.ts';
import { nothingWritten, replayedSql, triedSql, type ApplyCounts } from '../../replication/index.ts';
import { isDataChange, keyText, type Change, type DataChange } from '../../model/changes/change.ts';
import { changeCodec } from '../../changelog/encoding/codec.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import type { Node } from '../../nodes/index.pg.ts';
import { onRequiredNode, type DeadLetterStore } from './dead-letter-store.pg.ts';

const lockTimeoutMs = 500;
const retries = 3;

export interface ReplayResult {
  readonly id: string;
  readonly node: string;
  readonly collection: string;
  readonly key: string;
  /**
   * `written`: the key now has the change, or has merged it. `seen`: the node had seen the change already. `conflict`:
   * the change lost against a concurrent write, and is kept as a conflict record.
   */
  readonly outcome: 'written' | 'seen' | 'conflict';
}

export class DeadLetterReplay {
  readonly #store: DeadLetterStore;
  readonly #logger: Logger;

  constructor({ store, logger }: { readonly store: DeadLetterStore; readonly logger: Logger }) {
    this.#store = store;
    this.#logger = logger;
  }

  async replay(id: string, by: string): Promise<ReplayResult> {
    const { node, number } = this.#store.place(id);
    return onRequiredNode(node, async () => {
      const session = await ApplySession.open({
        node: node.address,
        application: 'pgquorum replay',
        originName: null,
      });
      try {
        const change = await readChange(session, number);
        if (change === null) throw notThere(id);
        const counts = await this.#apply(session, { id, number, by, node, change });
        const { collection } = change;
        return { id, node: node.name, collection, key: keyText(change.key), outcome: outcomeOf(counts) };
      } finally {
        await session.close();
      }
    });
  }

  /**
   * Rows that exchange unique values can only be applied together. So a dead letter that waits for another row is tried
   * with all dead letters of the collection in one transaction.
   */
  async #apply(session: ApplySession, letter: DeadLetter): Promise<ApplyCounts> {
    const alone = await this.#attempt(session, letter, [letter]);
    if (!('kind' in alone)) return alone;
    if ((await readChange(session, letter.number)) === null) throw notThere(letter.id);
    if (alone.kind !== 'wait-for-other') return this.#refuse(session, letter, alone);
    const letters = await readDeadLetters(session, letter.change.collection);
    if (letters.length < 2 || !letters.some(({ number }) => number === letter.number))
      return this.#refuse(session, letter, alone);
    const together = await this.#attempt(session, letter, letters);
    return 'kind' in together ? this.#refuse(session, letter, alone) : together;
  }

  /**
   * Returns the reason if the dead letters cannot be applied. A dead letter may omit values that the node does not
   * have, or may be older than the current columns. Then the whole state of its key is fetched from another node, and
   * applied instead. If no node sends it, the state that is stored with the letter is used.
   */
  async #attempt(
    session: ApplySession,
    letter: DeadLetter,
    letters: readonly Pick<DeadLetter, 'number' | 'change'>[],
  ): Promise<ApplyCounts | Obstacle> {
    const result = await this.#attemptAsGiven(session, letter, letters);
    if (!('kind' in result) || (result.kind !== 'needs-row' && result.code !== 'schema_drift')) return result;
    await using fetcher = new StateFetcher({ logger: this.#logger });
    const wanted = (result.kind === 'needs-row' ? result.needed : letters)
      .map(({ change }) => change)
      .filter((change) => change.kind === 'write');
    const { states } = await fetcher.fetch(wanted, this.#store.peersOf(letter.node));
    const stored = await readWholeStates(
      session.client,
      'dead_letter',
      letters.map(({ number }) => number),
    );
    if (states.size + stored.size === 0) return result;
    const fetched = letters.map(({ number, change }) => ({
      number,
      change: (change.kind === 'write' ? states.get(change) : undefined) ?? stored.get(number) ?? change,
    }));
    return await this.#attemptAsGiven(session, letter, fetched);
  }

  async #attemptAsGiven(
    session: ApplySession,
    { by, node }: DeadLetter,
    letters: readonly Pick<DeadLetter, 'number' | 'change'>[],
  ): Promise<ApplyCounts | Obstacle> {
    let counts = nothingWritten;
    const obstacle = await applyTogether(letters, {
      node: node.address,
      logger: this.#logger,
      retries,
      session: () => session,
      apply: async () => (counts = await applyDeadLetters(session, by, letters)),
    });
    return obstacle ?? counts;
  }

  /**
   * Stores the reason in the dead letter, and throws. The error has no details, since the caller may not be allowed to
   * see rows.
   */
  async #refuse(session: ApplySession, { id, number }: DeadLetter, failure: Obstacle): Promise<never> {
    await session.client.query(triedSql, [number, failure.code, failure.sqlstate, failure.message]);
    const why =
      failure.kind === 'retry'
        ? 'another transaction uses the rows that it would change'
        : failure.kind === 'needs-row'
          ? 'the change has left out unchanged values, and no node that answers has its whole row'
          : 'the node refuses the change';
    const sqlstate = failure.sqlstate === null ? '' : ` (SQLSTATE ${failure.sqlstate})`;
    throw new PgquorumError('replay_failed', `dead letter ${id}: ${why}${sqlstate}`, {
      extra: {
        failure: failure.kind,
        ...(failure.sqlstate === null ? {} : { sqlstate: failure.sqlstate }),
      },
    });
  }
}

interface DeadLetter {
  readonly id: string;
  readonly number: string;
  readonly by: string;
  readonly node: Node;
  readonly change: DataChange;
}

const notThere = (id: string): PgquorumError =>
  new PgquorumError('dead_letter_not_found', `dead letter ${id}`);

function outcomeOf({ written, conflicts }: ApplyCounts): ReplayResult['outcome'] {
  if (written > 0) return 'written';
  return conflicts > 0 ? 'conflict' : 'seen';
}

/**
 * Applies all dead letters or none. If foreign keys change further rows, these changes get versions as writes of this
 * node, because no other node will send them.
 */
const applyDeadLetters = (
  session: ApplySession,
  by: string,
  letters: readonly Pick<DeadLetter, 'number' | 'change'>[],
): Promise<ApplyCounts> =>
  applyTransaction(session, {
    kind: 'retry',
    changes: letters.map(({ change }) => change),
    lockTimeoutMs,
    actions: 'version',
    sendStatements: ({ client }) =>
      Promise.all(letters.map(({ number }) => client.query(replayedSql, [number, by]))),
  });

interface PayloadRow {
  readonly number: string;
  readonly payload: string;
}

async function readChange({ client }: ApplySession, number: string): Promise<DataChange | null> {
  const { rows } = await client.query<PayloadRow>(
    `select id::text as number, encode(payload, 'base64') as payload from pgquorum.dead_letter where id = $1::bigint`,
    [number],
  );
  return rows.length === 0 ? null : changeOf(rows[0]!);
}

/** The dead letters of a collection, oldest first, up to `oneTransactionLimit`. */
async function readDeadLetters(
  { client }: ApplySession,
  collection: string,
): Promise<Pick<DeadLetter, 'number' | 'change'>[]> {
  const { rows } = await client.query<PayloadRow>(
    `select id::text as number, encode(payload, 'base64') as payload
     from (select *, sum(length(payload)) over (order by id) as until
     from (select * from pgquorum.dead_letter where collection = $1 order by id limit $2) first) d
     where d.until <= $3 order by d.id`,
    [collection, oneTransactionLimit.changes, oneTransactionLimit.bytes],
  );
  return rows.flatMap((row) => {
    const change = decoded(row);
    return isDataChange(change) ? [{ number: row.number, change }] : [];
  });
}

const decoded = ({ payload }: PayloadRow): Change =>
  changeCodec().decode(Buffer.from(payload, 'base64'), 'application/protobuf').change;

function changeOf(row: PayloadRow): DataChange {
  const change = decoded(row);
  // A gap stands for a row that the origin could not send, so there is no change to apply.
  if (change.kind === 'gap') throw new PgquorumError('replay_failed', change.reason);
  if (!isDataChange(change))
    throw new PgquorumError(
      'invariant_broken',
      `dead letter ${row.number} does not contain a change of a key`,
    );
  return change;
}
