/** Random writes to random nodes through SQL and HTTP. Acknowledged writes are added to the ledger. */
import pg from 'pg';
import { isConnectionError } from '#core/postgres/classify.ts';
import type { TestNode } from '#testing/servers.pg.ts';
import type { Ledger } from '../checkers/ledger.ts';

export interface WriterOptions {
  readonly servers: readonly TestNode[];
  readonly ledger: Ledger;
  readonly random: () => number;
  readonly collection: string;
  /** Default: the table with the name of the collection. */
  readonly table?: string;
  readonly keys: number;
  readonly dimension: number;
  /** The address of a gateway, or a function that chooses one for each request. */
  readonly gateway: string | (() => string) | null;
  /** The prefix of all keys. Writers with different prefixes never write the same key. */
  readonly prefix?: string;
  /** Whether the writer uses `truncate`, which also affects the keys of other writers. */
  readonly truncates?: boolean;
  /** False: no row is deleted in any way. */
  readonly deletes?: boolean;
  /** Whether nodes may be removed during the run. Such a node first refuses writes, and later is a plain database. */
  readonly leaves?: boolean;
  /** Maps node names to numbers, because HTTP responses have names and dots have numbers. */
  readonly numbers: ReadonlyMap<string, number>;
}

interface Statement {
  readonly text: string;
  readonly values: unknown[];
}

/**
 * Errors that a client of a busy or restarting node has to expect. The write was refused, so the ledger does not have
 * it.
 */
const expected = new Set(['40001', '40P01', '23505', '25006', '55P03', '57014']);

/**
 * Whether `fetch` failed because the connection was lost before or during the response. This checks the message,
 * because under Jest the errors of `fetch` are not instances of the test's Error class.
 */
export const isLost = (error: unknown): boolean =>
  ['fetch failed', 'terminated'].includes((error as Error).message);

/** Whether pg or its pool failed because the node is too busy to accept a connection. */
const isConnectTimeout = (error: unknown): boolean =>
  /^(timeout exceeded when trying to connect|timeout expired|Connection terminated due to connection timeout)$/.test(
    (error as Error).message,
  );

/** Errors of a node that is being removed: it refuses writes, and its version tables are gone. */
const left = new Set(['PQ013', '42P01', '3F000']);

let nextMarker = 0;

export class RandomWriter {
  readonly #options: WriterOptions;
  readonly #table: string;
  readonly #pools: pg.Pool[];
  #tail: string | undefined;
  readonly counts = { acknowledged: 0, refused: 0, unreachable: 0 };
  readonly kinds = new Map<string, number>();

  constructor(options: WriterOptions) {
    this.#options = options;
    this.#table = options.table ?? `public.${options.collection}`;
    this.#pools = options.servers.map((server) => {
      const pool = new pg.Pool({
        connectionString: server.url,
        max: 8,
        connectionTimeoutMillis: 10_000,
        application_name: 'random writer',
      });
      pool.on('error', () => undefined); // the node was restarted
      pool.on('connect', (client) => client.on('error', () => undefined)); // the statement that fails rejects
      return pool;
    });
  }

  async close(): Promise<void> {
    await Promise.all(this.#pools.map((pool) => pool.end()));
  }

  #key(): string {
    // A third of the writes use a few hot keys, so that nodes often write the same key.
    const { random, keys, prefix = '' } = this.#options;
    return random() < 0.3
      ? `${prefix}hot${Math.floor(random() * 5)}`
      : `${prefix}key${Math.floor(random() * keys)}`;
  }

  /**
   * Returns a unique vector that is large enough to be stored out of line. Only its first two elements are new, because
   * generating all of them each time would take most of the test's time.
   */
  #vector(): string {
    const { random, dimension } = this.#options;
    this.#tail ??= Array.from({ length: dimension - 2 }, () => Math.fround(random()).toString()).join(',');
    return `[${Math.fround(random())},${Math.fround(random())},${this.#tail}]`;
  }

  /** Executes one operation. Some kinds run on two nodes at the same time. */
  async one(): Promise<void> {
    const { random, gateway } = this.#options;
    const kind = random();
    if (kind < 0.12) {
      const key = this.#key();
      const first = Math.floor(random() * this.#pools.length);
      const second = (first + 1 + Math.floor(random() * (this.#pools.length - 1))) % this.#pools.length;
      await Promise.all([
        this.#sql(first, 'same key', [this.#upsert(key)]),
        this.#sql(second, 'same key', [random() < 0.7 ? this.#upsert(key) : this.#delete(key)]),
      ]);
    } else if (kind < 0.3 && gateway !== null)
      await this.#http(typeof gateway === 'string' ? gateway : gateway());
    else await this.#sql(Math.floor(random() * this.#pools.length), ...this.#statements());
  }

  #statements(): [string, Statement[]] {
    const { random, deletes = true, truncates = deletes } = this.#options;
    const kind = random();
    if (kind < 0.3) return ['upsert', [this.#upsert(this.#key())]];
    if (kind < 0.5) return ['metadata only', [this.#metadata(this.#key())]];
    if (kind < 0.62) return ['vector', [this.#vectorUpdate(this.#key())]];
    if (kind < 0.77) return ['delete', [this.#delete(this.#key())]];
    if (kind < 0.83) {
      const key = this.#key();
      return ['delete and insert', [this.#delete(key), this.#insert(key)]];
    }
    if (kind < 0.88 && deletes)
      return [
        'changed key',
        [
          {
            text: `update ${this.#table} set id = $2, metadata = $3 where id = $1`,
            values: [this.#key(), this.#key(), this.#marker()],
          },
        ],
      ];
    if (kind < 0.998 || !truncates) {
      const keys = [...new Set([this.#key(), this.#key(), this.#key(), this.#key()])].sort();
      return [
        'many statements',
        keys.map((key) =>
          random() < 0.6 ? this.#upsert(key) : random() < 0.5 ? this.#metadata(key) : this.#delete(key),
        ),
      ];
    }
    return ['truncate', [{ text: `truncate ${this.#table}`, values: [] }]];
  }

  #marker(): string {
    nextMarker += 1;
    return JSON.stringify({ w: `w${nextMarker}` });
  }

  #upsert(key: string): Statement {
    return {
      text: `insert into ${this.#table} (id, embedding, metadata) values ($1, $2, $3)
        on conflict (id) do update set embedding = excluded.embedding, metadata = excluded.metadata`,
      values: [key, this.#vector(), this.#marker()],
    };
  }

  #insert(key: string): Statement {
    return {
      text: `insert into ${this.#table} (id, embedding, metadata) values ($1, $2, $3)
        on conflict do nothing`,
      values: [key, this.#vector(), this.#marker()],
    };
  }

  #metadata(key: string): Statement {
    return {
      text: `update ${this.#table} set metadata = $2 where id = $1`,
      values: [key, this.#marker()],
    };
  }

  #vectorUpdate(key: string): Statement {
    return {
      text: `update ${this.#table} set embedding = $2, metadata = $3 where id = $1`,
      values: [key, this.#vector(), this.#marker()],
    };
  }

  #delete(key: string): Statement {
    if (this.#options.deletes === false) return this.#metadata(key);
    return { text: `delete from ${this.#table} where id = $1`, values: [key] };
  }

  async #sql(server: number, kind: string, statements: readonly Statement[]): Promise<void> {
    const { collection, ledger, leaves = false } = this.#options;
    let client: pg.PoolClient | null = null;
    let broken: Error | undefined;
    try {
      client = await this.#pools[server]!.connect();
      await client.query('begin');
      for (const { text, values } of statements) await client.query(text, values);
      // The versions that this transaction has written, as the database reports them.
      const written = await client.query<{
        id: string;
        dot: string;
        deleted: boolean;
        marker: string | null;
      }>(
        `select v.id, v.origin || '.' || v.counter as dot, v.deleted, t.metadata ->> 'w' as marker
          from pgquorum.version_${collection} v left join ${this.#table} t on t.id = v.id
          where v.xmin = pg_current_xact_id()::xid`,
      );
      await client.query('commit');
      for (const row of written.rows)
        ledger.add({
          key: row.id,
          dot: row.dot,
          deleted: row.deleted,
          marker: row.deleted ? null : row.marker,
        });
      this.counts.acknowledged += 1;
      this.kinds.set(kind, (this.kinds.get(kind) ?? 0) + 1);
    } catch (error) {
      if (isConnectionError(error) || client === null) {
        this.counts.unreachable += 1;
        broken = error as Error;
        if (client === null && !isConnectionError(error) && !isConnectTimeout(error)) throw error;
        return;
      }
      const code = (error as { code?: string }).code ?? '';
      if (!expected.has(code) && !(leaves && left.has(code))) throw error;
      this.counts.refused += 1;
      await client.query('rollback').catch((lost: Error) => (broken = lost));
    } finally {
      client?.release(broken);
    }
  }

  async #http(gateway: string): Promise<void> {
    const { collection, ledger, random } = this.#options;
    const key = this.#key();
    const marker = this.#marker();
    const remove = random() < 0.25 && this.#options.deletes !== false;
    try {
      const response = remove
        ? await fetch(`${gateway}/v1/collections/${collection}/vectors/${key}?consistency=one`, {
            method: 'DELETE',
          })
        : await fetch(`${gateway}/v1/collections/${collection}/vectors?consistency=one`, {
            method: 'POST',
            headers: { 'content-type': 'application/json' },
            body: JSON.stringify({
              vectors: [
                {
                  id: key,
                  embedding: JSON.parse(this.#vector()) as number[],
                  metadata: JSON.parse(marker) as unknown,
                },
              ],
            }),
          });
      const answer = (await response.json()) as {
        code?: string;
        results?: { version?: { origin: string; counter: string } }[];
        version?: { origin: string; counter: string };
      };
      const version = answer.results?.[0]?.version ?? answer.version;
      if (response.ok && version !== undefined) {
        ledger.add({
          key,
          dot: `${this.#options.numbers.get(version.origin)}.${version.counter}`,
          deleted: remove,
          marker: remove ? null : (JSON.parse(marker) as { w: string }).w,
        });
        this.counts.acknowledged += 1;
        this.kinds.set(
          remove ? 'http delete' : 'http upsert',
          (this.kinds.get(remove ? 'http delete' : 'http upsert') ?? 0) + 1,
        );
      } else if (answer.code !== 'internal' && (response.status === 404 || response.status >= 500))
        this.counts.unreachable += 1;
      else throw new Error(`the gateway answered ${response.status} ${JSON.stringify(answer)}`);
    } catch (error) {
      if (!isLost(error)) throw error;
      this.counts.unreachable += 1;
    }
  }
}
