/**
 * Writes to the control collection, one row after the other. Each row has to arrive on all other nodes before the next
 * one is written, whatever happens to other tables.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { isConnectionError } from '#core/postgres/classify.ts';
import type { TestServer } from '#testing/servers.pg.ts';
import { query } from '#testing/query.pg.ts';
import type { Faults } from './faults.ts';

/** A collection whose writes must never wait for those of other collections. */
export const controlCollection = 'control';

/**
 * How long a row may take while all replicators are running, and how long the replicators may take until they run
 * again.
 */
const arrivesWithinMs = 45_000;
const servedWithinMs = 120_000;
const pollMs = 300;

export class Control {
  readonly #nodes: readonly TestServer[];
  readonly #faults: Faults;
  #rows = 0;
  #longestMs = 0;

  constructor(nodes: readonly TestServer[], faults: Faults) {
    this.#nodes = nodes;
    this.#faults = faults;
  }

  get counts(): { rows: number; longestMs: number } {
    return { rows: this.#rows, longestMs: this.#longestMs };
  }

  async run(signal: AbortSignal): Promise<void> {
    for (let at = 0; !signal.aborted; at += 1) {
      const origin = this.#nodes[at % this.#nodes.length]!;
      if (await this.#write(at, origin)) await this.#arrives(at, origin);
      await sleep(pollMs);
    }
  }

  /** Returns false if the node is down. */
  async #write(at: number, origin: TestServer): Promise<boolean> {
    try {
      await query(
        origin,
        `insert into public.${controlCollection} (id, embedding) values ('row ${at}', '[1,2,3]')`,
      );
      return true;
    } catch (error) {
      if (isConnectionError(error)) return false;
      throw error;
    }
  }

  async #arrives(at: number, origin: TestServer): Promise<void> {
    const beganMs = performance.now();
    let servedMs = beganMs;
    for (;;) {
      const found = await Promise.all(this.#nodes.map((node) => this.#look(at, node)));
      const nowMs = performance.now();
      const sinceMs = Math.max(beganMs, this.#faults.lastMs);
      if (found.some(({ served }) => !served)) servedMs = nowMs;
      if (found.every(({ arrived }) => arrived)) {
        this.#rows += 1;
        this.#longestMs = Math.max(this.#longestMs, Math.round(nowMs - sinceMs));
        return;
      }
      const waitedMs = nowMs - Math.max(sinceMs, servedMs);
      if (!this.#faults.isDown && (waitedMs > arrivesWithinMs || nowMs - sinceMs > servedWithinMs)) {
        const missing = this.#nodes.filter((_, place) => !found[place]!.arrived).map(({ name }) => name);
        throw new Error(
          `row ${at} of the control collection, written on ${origin.name}, is not on ${missing.join(', ')}: ` +
            `all nodes have run for ${Math.round(nowMs - sinceMs)} ms, and all replicators for ` +
            `${Math.round(waitedMs)} ms`,
        );
      }
      await sleep(pollMs);
    }
  }

  /** Whether a node has the row, and whether a replicator updates its heartbeat. */
  async #look(at: number, node: TestServer): Promise<{ arrived: boolean; served: boolean }> {
    try {
      const [found] = await query<{ arrived: boolean; served: boolean }>(
        node,
        `select exists (select from public.${controlCollection} where id = 'row ${at}') as arrived,
           exists (select from pgquorum.heartbeat h join pgquorum.node n on n.number = h.number
           where h.at > clock_timestamp() - interval '3 seconds') as served`,
      );
      return found!;
    } catch (error) {
      if (isConnectionError(error)) return { arrived: false, served: false };
      throw error;
    }
  }
}
