/**
 * Delays single edges, so that origins overtake each other: a node receives a write before the one that it replaced, or
 * writes a row whose newer version is still on its way. To delay an edge, its WAL sender is frozen for a moment.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { isConnectionError } from '#core/postgres/classify.ts';
import { query } from '#testing/query.pg.ts';
import type { TestServer } from '#testing/servers.pg.ts';
import type { Choice } from '../harness/choice.ts';

/** This many of the six edges can be delayed at the same time. */
const edgesAtOnce = 2;

export class Delays {
  readonly #nodes: readonly TestServer[];
  readonly #choice: Choice;
  readonly #without: ReadonlySet<string>;
  count = 0;

  constructor(nodes: readonly TestServer[], choice: Choice, without: ReadonlySet<string>) {
    this.#nodes = nodes;
    this.#choice = choice;
    this.#without = without;
  }

  async run(signal: AbortSignal): Promise<void> {
    if (this.#without.has('delay')) return;
    await Promise.all(
      Array.from({ length: edgesAtOnce }, (_, at) => this.#loop(this.#choice.fork(at), signal)),
    );
  }

  async #loop(choice: Choice, signal: AbortSignal): Promise<void> {
    while (!signal.aborted) {
      const senders = await sendersOf(choice.of(this.#nodes));
      const pid = senders[choice.below(60) % Math.max(1, senders.length)];
      const isFrozen = pid !== undefined && send(pid, 'SIGSTOP');
      await sleep(choice.between(200, 1500), undefined, { signal }).catch(() => undefined); // aborted
      if (!isFrozen) continue;
      send(pid, 'SIGCONT');
      this.count += 1;
    }
  }
}

async function sendersOf(node: TestServer): Promise<number[]> {
  try {
    const rows = await query<{ pid: number }>(
      node,
      `select s.active_pid as pid from pg_replication_slots s join pg_stat_replication r on r.pid = s.active_pid
        order by s.slot_name`,
    );
    return rows.map(({ pid }) => pid);
  } catch (error) {
    if (isConnectionError(error)) return [];
    throw error;
  }
}

/** Returns false if the process has ended, for example because its server was killed. */
function send(pid: number, name: 'SIGSTOP' | 'SIGCONT'): boolean {
  try {
    return process.kill(pid, name);
  } catch (error) {
    if ((error as { code?: string }).code === 'ESRCH') return false;
    throw error;
  }
}
