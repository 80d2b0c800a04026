/**
 * Reads changes from other replicas if their rows are no longer on the origin.
 *
 * The WAL reader sometimes has to read a row from its table. If the origin has given up the shard meanwhile, the origin
 * has deleted the row. All replicas of the shard have the change, so other nodes need nothing. But readers outside the
 * cluster would never get it. For them, the current state of the key is read from one of the replicas.
 */
import type pg from 'pg';
import { keyText, type WriteChange } from '../../model/changes/change.ts';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { until } from '../../platform/loops.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import { waitFlushed } from '../../postgres/flush.pg.ts';
import { OriginCatalog } from './catalog.pg.ts';
import type { Reread } from './join.ts';
import { isRowless, isVisible, readStates, visibleWithinMs, withRequest } from './reread.pg.ts';

export interface ReplicaFallbackOptions {
  /** All nodes except the origin. */
  readonly nodes: readonly NodeAddress[];
  /**
   * Called with changes that no replica could return within a few seconds. These changes are then left out, because
   * nodes read the same log, and replication must not stop for one change. Without this callback the reader waits for
   * the changes, and fails with `replicas_unavailable` after a minute.
   */
  readonly onMissed?: (collection: string, keys: readonly string[]) => void;
}

const everyMs = 200;
const missedAfterMs = 5000;
/** How long to skip a node after it failed to answer. */
const retryAfterMs = 1000;

export class ReplicaFallback {
  readonly #options: ReplicaFallbackOptions;
  readonly #retryAtMs = new Map<string, number>();
  /** Nodes that did not return a change in time. Do not wait for them again until they return something. */
  readonly #unresponsive = new Set<string>();

  constructor(options: ReplicaFallbackOptions) {
    this.#options = options;
  }

  async read(
    origin: pg.Client,
    { collection, wanted }: { readonly collection: string; readonly wanted: readonly Reread[] },
    signal: AbortSignal,
  ): Promise<Map<Reread, WriteChange>> {
    const { onMissed } = this.#options;
    const found = new Map<Reread, WriteChange>();
    const untilMs = monotonicMs() + (onMissed === undefined ? visibleWithinMs : missedAfterMs);
    let missing = wanted;
    const isDone = async (): Promise<boolean> => {
      signal.throwIfAborted();
      // The shard may have moved since the last attempt.
      const places = await findReplicas(origin, collection, missing);
      missing = missing.filter((reread) => places.has(keyText(reread.key))); // empty if the collection was dropped
      for (const node of this.#options.nodes) {
        const here = missing.filter((reread) => places.get(keyText(reread.key))!.includes(node.name));
        if (here.length === 0 || monotonicMs() < (this.#retryAtMs.get(node.name) ?? 0)) continue;
        const answer = await readAt(node, collection, here);
        if (answer === null) this.#retryAtMs.set(node.name, monotonicMs() + retryAfterMs);
        else {
          for (const [reread, state] of answer.changes) found.set(reread, state);
          missing = missing.filter((reread) => !answer.known.has(reread));
          if (answer.known.size > 0) this.#unresponsive.delete(node.name);
        }
      }
      if (missing.length === 0) return true;
      const replicas = missing.flatMap((reread) => places.get(keyText(reread.key))!);
      if (monotonicMs() <= untilMs && !replicas.every((name) => this.#unresponsive.has(name))) return false;
      if (onMissed === undefined)
        throw new PgquorumError(
          'replicas_unavailable',
          `${missing.length} changes of ${collection} are no longer on their origin, because it no longer ` +
            'holds the shard, and no replica of the shard can be reached',
        );
      onMissed(
        collection,
        missing.map((reread) => keyText(reread.key)),
      );
      for (const name of replicas) this.#unresponsive.add(name);
      return true;
    };
    if (missing.length > 0) await until(isDone, { everyMs, signal });
    return found;
  }
}

/** Maps the text of each key to the names of the nodes that hold it. */
async function findReplicas(
  client: pg.Client,
  collection: string,
  wanted: readonly Reread[],
): Promise<Map<string, string[]>> {
  const { rows } = await client.query<{ key: string; replicas: string[] }>(
    `select k.key, m.replicas from unnest($2::text[]) k(key) join pgquorum.collection s on s.name = $1
     join pgquorum.shard_map m on m.collection = s.name and m.shard = pgquorum.shard_of(k.key, s.shards, s.definition)`,
    [collection, wanted.map((reread) => keyText(reread.key))],
  );
  return new Map(rows.map(({ key, replicas }) => [key, replicas]));
}

interface ReplicaAnswer {
  readonly changes: readonly (readonly [Reread, WriteChange])[];
  /**
   * Changes whose current state this node knows. If the change is a deletion that was purged, there is no state to
   * return.
   */
  readonly known: ReadonlySet<Reread>;
}

/** Returns null if the node cannot answer, for whatever reason. Another replica may be able to. */
async function readAt(
  node: NodeAddress,
  collection: string,
  wanted: readonly Reread[],
): Promise<ReplicaAnswer | null> {
  const options = { application: 'pgquorum re-read', patience: 'brief', answerWithinMs: 30_000 } as const;
  try {
    return await withConnection(node, options, async (client) => {
      const catalog = new OriginCatalog(client);
      await catalog.reload();
      const source = catalog.find(collection);
      if (source === undefined) return null;
      const keys = wanted.map((reread) => reread.key);
      const states = await readStates(client, source, keys, { requests: 'none' });
      const held = await findHeld(client, collection, keys.map(keyText));
      await waitFlushed(client);
      const known = wanted.filter((reread) => {
        const state = states.get(keyText(reread.key));
        return state === undefined ? held.has(keyText(reread.key)) : isVisible(state, reread);
      });
      const changes = known.flatMap((reread) => {
        const state = states.get(keyText(reread.key));
        return state === undefined || isRowless(source, state)
          ? []
          : [[reread, withRequest(state, reread)] as const];
      });
      return { changes, known: new Set(known) };
    });
  } catch {
    return null;
  }
}

/**
 * Returns the keys whose shard the node holds. Call this after reading the states: if the node holds the shard now, a
 * key that was absent has been purged.
 */
async function findHeld(
  client: pg.Client,
  collection: string,
  keys: readonly string[],
): Promise<ReadonlySet<string>> {
  const { rows } = await client.query<{ key: string }>(
    `select k.key from unnest($2::text[]) k(key) join pgquorum.collection s on s.name = $1
     join pgquorum.shard_role r on r.collection = s.name and r.shard = pgquorum.shard_of(k.key, s.shards, s.definition)
     and r.role = 'replica'`,
    [collection, keys],
  );
  return new Set(rows.map(({ key }) => key));
}
