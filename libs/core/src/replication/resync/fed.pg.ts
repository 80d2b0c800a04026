/**
 * With Kafka: detects that the slot that feeds an origin's topic was created again, or that the topic has lost changes
 * which the slot no longer has. The topic continues without an error but lacks changes, so all its readers must copy.
 */
import type pg from 'pg';
import { closeClient, connect } from '../../postgres/connect.pg.ts';
import { isUnreachable } from '../../postgres/sqlstate.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { beginResync, saveFeed, type SourceId, type SourceState } from '../../changelog/resync-state.pg.ts';

const pollEveryMs = 2000;

export class FeedCheck {
  readonly #origin: ClusterNode;
  readonly #id: SourceId;
  #client: pg.Client | null = null;
  #polledMs = -Infinity;

  constructor(origin: ClusterNode, id: SourceId) {
    this.#origin = origin;
    this.#id = id;
  }

  /** If the origin is unreachable, it is checked again later. Meanwhile it does not feed the topic. */
  async poll(control: pg.Client, state: SourceState | null): Promise<void> {
    if (state === null || performance.now() - this.#polledMs < pollEveryMs) return;
    this.#polledMs = performance.now();
    const feed = await this.#feed();
    if (feed === null || feed.generation === state.fed) return;
    // At the first check, changes are missing too if the slot is not the original one.
    if (state.fed !== '' || feed.remade) {
      const reason =
        `the slot that feeds the topic of ${this.#origin.name} was created again, or the topic has lost ` +
        'changes';
      const begun = await beginResync(control, {
        ...this.#id,
        reason,
        phase: 'copying',
        synced: null,
        again: true,
      });
      // An edge that is marking a new position also records which slot feeds the topic.
      if (!begun) return;
    }
    await saveFeed(control, this.#id, feed.generation);
  }

  async #feed(): Promise<{ readonly generation: string; readonly remade: boolean } | null> {
    try {
      this.#client ??= await connect(this.#origin.address, {
        application: 'pgquorum resync',
        patience: 'brief',
        answerWithinMs: 5000,
      });
      const { rows } = await this.#client.query<{ generation: string; remade: boolean }>(
        `select generation, synced > 0 as remade from pgquorum.source where log = 'capture' and state = 'ready'`,
      );
      return rows[0] ?? null;
    } catch (cause) {
      await this.close();
      if (isUnreachable(cause)) return null;
      throw cause;
    }
  }

  async close(): Promise<void> {
    const client = this.#client;
    this.#client = null;
    if (client !== null) await closeClient(client);
  }
}
