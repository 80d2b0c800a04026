/**
 * SQL clients that write all the time. Each uses one node, and skips the keys of shards that the node does not hold.
 * Each key has only one writer, so its last write must remain.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import pg from 'pg';
import { isAccepted } from '../support/sharded-sql.ts';

/** Few enough that a short test also updates rows. */
const keysEach = 12;

export class ShardUsers {
  /** Maps each key to the last number that was acknowledged. */
  readonly written = new Map<string, number>();
  /** How many writes were acknowledged. */
  writes = 0;
  /** SQLSTATEs of statements that a node refused for another reason than their shard. */
  readonly refused: string[] = [];
  readonly #stopped = new AbortController();
  readonly #writing: Promise<unknown>;

  constructor(servers: readonly { readonly name: string; readonly url: string }[], collection: string) {
    this.#writing = Promise.all(servers.map((server) => this.#write(server, collection)));
    this.#writing.catch(() => undefined); // the caller that stops them gets the error
  }

  async #write(server: { readonly name: string; readonly url: string }, collection: string): Promise<void> {
    const client = new pg.Client({ connectionString: server.url, application_name: 'a user' });
    client.on('error', () => undefined); // the failing statement reports the error
    await client.connect();
    try {
      for (let at = 0; !this.#stopped.signal.aborted; at += 1) {
        const key = `${server.name}-${at % keysEach}`;
        try {
          const write = client.query(
            `insert into ${collection} (id, embedding, metadata) values ($1, $2, $3) on conflict (id) do update
              set embedding = excluded.embedding, metadata = excluded.metadata`,
            [key, `[${at},1,1,1,1,1,1,1]`, JSON.stringify({ at })],
          );
          if (await isAccepted(write)) {
            this.written.set(key, at);
            this.writes += 1;
          }
        } catch (cause) {
          const { code } = cause as { code?: string };
          this.refused.push(code ?? String(cause));
          // The node is being removed. Later writes there do not matter.
          if (code === 'PQ013') return;
        }
        await sleep(300);
      }
    } finally {
      await client.end();
    }
  }

  async stop(): Promise<void> {
    this.#stopped.abort();
    await this.#writing;
  }

  /** Returns the writes that are missing in the states. */
  missing(states: ReadonlyMap<string, string>): string[] {
    return [...this.written].flatMap(([key, at]) => {
      const state = states.get(key);
      return state?.includes(`""at"": ${at}}`) === true ? [] : [`${key} (${at}): ${state}`];
    });
  }
}
