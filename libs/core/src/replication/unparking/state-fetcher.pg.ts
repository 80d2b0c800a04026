/**
 * Fetches whole states for changes that left out values which this node does not have (model/changes/delta.ts). The
 * origin is asked first, then the other nodes. Any state that has seen a change can take its place: it contains the
 * write, as the winner or as a loser, or a later write that replaced it.
 *
 * A state is taken from a node only if it is on disk there, and if the node is confirmed to be the database that its
 * peers remember. The reasons are in changelog/wal/reread.pg.ts and changelog/wal/confirmed.pg.ts.
 */
import type pg from 'pg';
import {
  isRowless,
  isVisible,
  OriginCatalog,
  readFitting,
  requireConfirmedOn,
  withRequest,
} from '../../changelog/index.pg.ts';
import { changeBytes, keyText, type KeyTexts, type WriteChange } from '../../model/changes/change.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { closeClient, connect } from '../../postgres/connect.pg.ts';
import { flushIfBehindSql } from '../../postgres/flush.pg.ts';
import { awaitAll } from '../../postgres/await-all.ts';

export interface Fetched {
  /** Maps a change to the state that must be applied in its place. */
  readonly states: ReadonlyMap<WriteChange, WriteChange>;
  /**
   * Changes for which every node has answered that it has not seen them. A node may still get such a change a moment
   * later, so ask again before giving the change up. Changes that are neither in `absent` nor in `states` must be asked
   * for again.
   */
  readonly absent: readonly WriteChange[];
}

export type Peer = Pick<ClusterNode, 'name' | 'number' | 'address'>;

interface Link {
  readonly client: pg.Client;
  readonly catalog: OriginCatalog;
}

/** The state of one call of `fetch`. */
interface Search {
  readonly states: Map<WriteChange, WriteChange>;
  /** Changes that some node was not asked for, or did not answer for. */
  readonly undecided: Set<WriteChange>;
  bytesLeft: number;
}

const bytesMaxDefault = 32 * 1024 * 1024;
const answerWithinMs = 30_000;
const lockTimeoutMs = 1000;
/**
 * How long a node is left out after it failed. Each attempt may take seconds, and would delay asking the other nodes.
 */
const retryAfterMs = 2000;

/** Keeps its connections between calls. Only one call may run at a time. */
export class StateFetcher implements AsyncDisposable {
  readonly #logger: Logger;
  readonly #bytesMax: number;
  readonly #links = new Map<string, Link>();
  readonly #retryAtMs = new Map<string, number>();

  /** One call of `fetch` returns about `bytesMax` bytes at most. A single state may exceed that limit. */
  constructor({ logger, bytesMax }: { readonly logger: Logger; readonly bytesMax?: number }) {
    this.#logger = logger;
    this.#bytesMax = bytesMax ?? bytesMaxDefault;
  }

  /** `peers` are all other nodes that may still answer. It takes one round trip for each node and collection. */
  async fetch(changes: readonly WriteChange[], peers: readonly Peer[]): Promise<Fetched> {
    const search: Search = { states: new Map(), undecided: new Set(), bytesLeft: this.#bytesMax };
    const origins = new Set(changes.map(({ version }) => version.dot.origin));
    const rank = ({ number }: Peer): number => (origins.has(number) ? 0 : 1);
    let missing = changes;
    for (const peer of peers.toSorted((a, b) => rank(a) - rank(b))) {
      for (const [collection, wanted] of Map.groupBy(missing, (change) => change.collection))
        if (!(await this.#ask(peer, { collection, wanted }, search)))
          for (const change of wanted) search.undecided.add(change);
      missing = missing.filter((change) => !search.states.has(change));
    }
    return { states: search.states, absent: missing.filter((change) => !search.undecided.has(change)) };
  }

  /** Returns false if the node was not asked or did not answer. Another node may have the states. */
  async #ask(peer: Peer, asked: Asked, search: Search): Promise<boolean> {
    if (search.bytesLeft <= 0 || monotonicMs() < (this.#retryAtMs.get(peer.name) ?? 0)) return false;
    try {
      return await readAt(await this.#linkTo(peer), asked, search);
    } catch (cause) {
      this.#logger.warn(
        { node: peer.name, collection: asked.collection, reason: (cause as Error).message },
        'the rows of parked changes cannot be fetched from a node',
      );
      this.#retryAtMs.set(peer.name, monotonicMs() + retryAfterMs);
      await this.#close(peer.name);
      return false;
    }
  }

  async #linkTo(peer: Peer): Promise<Link> {
    const known = this.#links.get(peer.name);
    if (known !== undefined) return known;
    const client = await connect(peer.address, {
      application: 'pgquorum fetch',
      patience: 'brief',
      pipeline: true,
      answerWithinMs,
    });
    const link = { client, catalog: new OriginCatalog(client) };
    this.#links.set(peer.name, link);
    // With `synchronous_commit = local`, a standby that is down does not delay the flush.
    await client.query(`set lock_timeout = ${lockTimeoutMs}; set synchronous_commit = local`);
    await requireConfirmedOn(client, peer, AbortSignal.abort()); // does not wait: the next call asks again
    await link.catalog.reload();
    return link;
  }

  async #close(name: string): Promise<void> {
    const link = this.#links.get(name);
    this.#links.delete(name);
    if (link !== undefined) await closeClient(link.client);
  }

  /** Closes the connections. A later call opens them again. */
  async [Symbol.asyncDispose](): Promise<void> {
    await Promise.all([...this.#links.keys()].map((name) => this.#close(name)));
  }
}

interface Asked {
  readonly collection: string;
  readonly wanted: readonly WriteChange[];
}

/** Returns false if the limit of memory left some keys unread. */
async function readAt(
  { client, catalog }: Link,
  { collection, wanted }: Asked,
  search: Search,
): Promise<boolean> {
  if (catalog.find(collection) === undefined) await catalog.reload();
  const byKey = Map.groupBy(wanted, ({ key }) => keyText(key));
  let left: readonly KeyTexts[] = [...byKey.values()].map((changes) => changes[0]!.key);
  while (left.length > 0) {
    if (search.bytesLeft <= 0) return false;
    const read = await catalog.reading(collection, async (source) => {
      const [found] = await awaitAll([
        readFitting(client, source, left, search.bytesLeft),
        client.query(flushIfBehindSql),
      ]);
      return { ...found, states: [...found.states.values()].filter((state) => !isRowless(source, state)) };
    });
    left = read?.left ?? [];
    for (const state of read?.states ?? []) {
      const covered = byKey.get(keyText(state.key))!.filter((change) => isVisible(state, change));
      for (const change of covered) search.states.set(change, withRequest(state, change));
      if (covered.length > 0) search.bytesLeft -= changeBytes(state);
    }
  }
  return true;
}
