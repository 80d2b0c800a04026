/**
 * The loop `transactions` of a replicator. It runs rounds of recovery for all nodes (round.ts), and reports to the Raft
 * log which decisions are finished and which can be forgotten. It sends no query while the probes show no transaction.
 *
 * A decision is forgotten only after each of its parts was found on the nodes. While a node is down, the decisions with
 * a part of that node stay. They do not grow in number, because the node gets no new parts.
 */
import { every, type Schedule } from '../platform/loops.ts';
import { monotonicMs } from '../platform/runtime.ts';
import { edgeBetween } from '../topology/index.ts';
import { Round, type Page, type RoundOptions } from './round.ts';
import { sharesOf, type DecidedPart } from './part-progress.ts';

export interface RecoveryOptions extends Omit<RoundOptions, 'gone' | 'signal'> {
  /**
   * True in the one process that runs rounds all the time. The others run a round only now and then, in case that
   * process fails.
   */
  readonly isFirst: () => boolean;
}

/**
 * How long finished decisions are kept. If a promoted standby lagged by less than this, the parts that were lost in the
 * failover can be redone.
 */
const keptMs = 60_000;
/** Replaces `keptMs` while all write sets together are larger than `crowdedBytes`. */
const crowdedKeptMs = 5000;
const crowdedBytes = 32 << 20;
/**
 * A decision waits at most this long for a lagging replica before it counts as finished. The replica gets the rows from
 * the change log later.
 */
const laggingMs = 60_000;
const othersEveryMs = 3000;

export function runRecovery(options: RecoveryOptions, schedule: Schedule): Promise<void> {
  const { replicas, isFirst, logger } = options;
  const closer = new Closer();
  let ranAtMs = -Infinity;
  let logged = '';
  return every(schedule, async () => {
    if (!replicas.nodes.haveTransactions || (!isFirst() && monotonicMs() < ranAtMs + othersEveryMs)) return;
    const round = await Round.begin({ ...options, signal: schedule.signal });
    await round.endPrepared();
    await closer.close(round);
    ranAtMs = monotonicMs();
    const [failure] = round.failures;
    const text = failure === undefined ? '' : `${failure.node} ${String(failure.cause)}`;
    if (failure !== undefined && text !== logged)
      logger?.warn({ err: failure.cause, node: failure.node }, 'cannot settle a transaction, and will retry');
    logged = text;
  });
}

/** Tells the age of log indexes by the monotonic clock, because the clock of a node may jump. */
class IndexAges {
  /** The oldest comes first. */
  readonly #seen: { readonly index: number; readonly atMs: number }[] = [];

  /** Notes that the log has reached `index`. Returns an index that it had reached `ageMs` ago, or 0. */
  advance(index: number, ageMs: number): number {
    const nowMs = monotonicMs();
    if (index !== this.#seen.at(-1)?.index) this.#seen.push({ index, atMs: nowMs });
    const place = this.#seen.findLastIndex(({ atMs }) => atMs <= nowMs - ageMs);
    if (place === -1) return 0;
    this.#seen.splice(0, place);
    return this.#seen[0]!.index;
  }
}

class Closer {
  readonly #ages = new IndexAges();
  /** By part: where the WAL of its node ended when the part was first seen committed there. */
  #positions = new Map<string, number>();

  async close(round: Round): Promise<void> {
    const forgetAfterMs = (await round.writeSetBytes()) > crowdedBytes ? crowdedKeptMs : keptMs;
    const newestIndex = Math.max(0, ...[...round.overviews.values()].map(({ index }) => index));
    const expiredIndex = this.#ages.advance(newestIndex, forgetAfterMs);
    const prepared = new Set(
      [...round.overviews.values()].flatMap((overview) => overview.prepared.map(({ id }) => id)),
    );
    const positions = new Map<string, number>();
    for await (const page of round.pages(expiredIndex)) {
      const finished: string[] = [];
      const forgotten: string[] = [];
      for (const { id, parts, ageMs, finishedIndex } of page.decisions) {
        // An aborted transaction does not wait for nodes that are down. If such a node returns with a prepared part,
        // recovery aborts the transaction again.
        if (prepared.has(id) || !parts.every((part) => isThere(page, part))) continue;
        if (finishedIndex !== null) {
          if (finishedIndex <= expiredIndex) forgotten.push(id);
          continue;
        }
        const isSpread = parts.map((part) => {
          const { lagging, silent } = this.#lacking(page, part, positions);
          return (
            (lagging.length === 0 || ageMs >= laggingMs) && isOnHalf(page, part, [...lagging, ...silent])
          );
        });
        if (!isSpread.includes(false)) finished.push(id);
      }
      await round.propose({ kind: 'settle-transactions', finished, forgotten });
    }
    this.#positions = positions;
  }

  /** The replicas that do not have the rows of the part yet, and those that do not answer. */
  #lacking(page: Page, part: DecidedPart, positions: Map<string, number>) {
    const lacking = { lagging: [] as string[], silent: [] as string[] };
    if (page.progress.get(part)!.kind !== 'committed') return lacking;
    const { number, position: end } = page.holdings.get(part.node)!;
    const key = `${part.id} ${number}`;
    const position = this.#positions.get(key) ?? end;
    positions.set(key, position);
    for (const [name, shares] of sharesOf(page.topology, part)) {
      const replica = page.holdings.get(name);
      if (replica === undefined) lacking.silent.push(name);
      // A node that is not a peer of the part's node has received the rows with the copy of its shard.
      else if (
        replica.traceOf(part) === 'none' &&
        (name === part.node || edgeBetween(page.topology, name, part.node))
      ) {
        // Later changes do not count, because a collection with hot rows may always have some that are parked.
        const isParked = replica.parked.some(
          (first) =>
            shares.some(({ collection }) => collection === first.collection) &&
            (first.position === 0 || (first.origin === number && first.position <= position)),
        );
        if (isParked || (replica.applied[number] ?? 0) < position) lacking.lagging.push(name);
      }
    }
    return lacking;
  }
}

/**
 * Whether at least half of the replicas of each shard have the part. Then every majority includes a replica with the
 * part, so the next holder of the shard's lease does not need the write set.
 */
function isOnHalf({ topology }: Page, part: DecidedPart, lacking: readonly string[]): boolean {
  const lead = new Map<string, number>();
  for (const [name, shares] of sharesOf(topology, part))
    for (const { collection, shards } of shares)
      for (const place of shards.map((shard) => `${collection} ${shard}`))
        lead.set(place, (lead.get(place) ?? 0) + (lacking.includes(name) ? -1 : 1));
  return [...lead.values()].every((count) => count >= 0);
}

function isThere({ progress }: Page, part: DecidedPart): boolean {
  const { kind, lacking } = progress.get(part)!;
  return kind !== 'pending' && lacking.length === 0;
}
