/**
 * The law of consumers: a copy equals its table, or the consumer was told of a gap, and the recovery of the guides then
 * gives an equal copy. One copy follows the gateways' stream. With Kafka, another one follows `consumeChanges`.
 */
import { expect } from '@jest/globals';
import { eventually, longWait } from '#testing/wait.ts';
import type { Change, Clear } from '../../../libs/client/index.ts';
import { Following } from '../../kafka/following.ts';
import type { Run, Workload } from '../run.ts';

type Taken = Pick<Change, 'op' | 'key' | 'order'> & { readonly row?: object | null };

/** The copy of one collection, kept as docs/guides/changes.md#the-stream-of-changes says. */
export class Copy {
  /** How often it was begun. */
  clears = 0;
  readonly #newest = new Map<string, Taken>();

  take(change: Taken | Clear): void {
    if (change.op === 'clear') {
      this.#newest.clear();
      this.clears += 1;
    } else if (change.op !== 'conflict' && change.order! > (this.#newest.get(change.key)?.order ?? ''))
      this.#newest.set(change.key, change);
  }

  /** The rows that are not deleted, by key. */
  get rows(): Record<string, object> {
    return Object.fromEntries([...this.#newest].flatMap(([key, { row }]) => (row ? [[key, row]] : [])));
  }
}

/** The collections must exist, be on every node, and have the columns `id` and `metadata`. */
export const copies =
  (collections: readonly string[]): Workload =>
  async (run) => {
    const stop = new AbortController();
    const followers = collections.flatMap((collection) => [
      fromStream(run, collection, stop.signal),
      ...(run.cluster.brokers.length > 0 ? [fromKafka(run, collection, stop.signal)] : []),
    ]);
    const ended = followers.map(({ name, following }) => run.guard(name, () => following));
    const end = async (): Promise<void> => {
      stop.abort();
      await Promise.all(ended);
    };
    run.cluster.use({ [Symbol.asyncDispose]: end });
    // A copy that begins after the faults would prove nothing.
    await eventually('the copies have begun', () => followers.every(({ hasBegun }) => hasBegun()), longWait);
    return {
      steps: {},
      pauseMs: 0,
      check: () => Promise.all(followers.map((follower) => equalsTable(run, follower))).finally(end),
    };
  };

interface Follower {
  readonly name: string;
  readonly collection: string;
  readonly copy: Copy;
  readonly following: Promise<unknown>;
  readonly hasBegun: () => boolean;
}

function fromStream(run: Run, collection: string, signal: AbortSignal): Follower {
  const copy = new Copy();
  const follow = async (): Promise<void> => {
    for await (const change of run.client().api.copy(collection, { signal })) copy.take(change);
  };
  const name = `the copy of ${collection} from the stream`;
  return { name, collection, copy, following: follow(), hasBegun: () => copy.clears > 0 };
}

function fromKafka(run: Run, collection: string, signal: AbortSignal): Follower {
  const { brokers, name: cluster } = run.cluster;
  const { api } = run.client();
  const copy = new Copy();
  const copyAgain = async (): Promise<void> => {
    for await (const change of api.copy(collection, { until: 'now', signal })) copy.take(change);
  };
  let hasBegun = false;
  const consume = async (): Promise<void> => {
    await copyAgain();
    hasBegun = true;
    const { ended } = new Following(
      { brokers: [...brokers], cluster },
      {
        groupId: `${cluster}-${collection}`,
        collections: [collection],
        topicsEveryMs: 2000,
        consumer: {},
        signal,
        onChange: (change) => copy.take(change),
        onGap: copyAgain,
      },
    );
    const failure = await ended;
    if (failure !== null && !signal.aborted) throw failure;
  };
  const name = `the copy of ${collection} from Kafka`;
  return { name, collection, copy, following: consume(), hasBegun: () => hasBegun };
}

async function equalsTable(run: Run, { name, collection, copy }: Follower): Promise<void> {
  const { cluster } = run;
  const place = cluster.places[0]!;
  const [table] = await cluster.query<{ name: string }>(
    place,
    'select relation::text as name from pgquorum.collection where name = $1',
    [collection],
  );
  const sql = `select id, metadata from ${table!.name}`;
  const byId = (rows: readonly object[]) =>
    Object.fromEntries(
      (rows as { id: string; metadata: unknown }[]).map(({ id, metadata }) => [id, metadata]),
    );
  await eventually(
    `${name} equals its table`,
    async () => {
      expect(byId(Object.values(copy.rows))).toEqual(byId(await cluster.query(place, sql)));
      return true;
    },
    { everyMs: 500 },
  );
  run.say(`  ${name} is equal, and was begun ${copy.clears} times`);
}
