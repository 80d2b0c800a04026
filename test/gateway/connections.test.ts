/**
 * Counts the connections of a gateway to each node. Whatever the gateway does, there must never be more than the limit.
 * A cluster decision that is in progress may use one more connection.
 */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { setTimeout as pause } from 'node:timers/promises';
import pg from 'pg';
import { eventually } from '#testing/wait.ts';
import { listen } from '../changelog/change-listener.ts';
import { freshGateway } from '../harness/cluster.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';
import { nameWithPrimary } from '../support/primaries.ts';

const most = 10;
/** The most connections that requests can use. Two are reserved for probes. */
const requestsMost = most - 2;
const vectors = '/v1/collections/docs/vectors';

let gateway: TestGateway;
beforeAll(async () => {
  gateway = await freshGateway({ count: 2, env: { PGQUORUM_CONNECTIONS_PER_NODE: String(most) } });
  // With this index, writes spread over many connections.
  await gateway.send('PUT', '/v1/collections/docs', { body: { dimension: 1, index: { type: 'hnsw' } } });
  for (const place of gateway.nodes.keys())
    await gateway.sql(
      place,
      `create function stall() returns trigger language plpgsql as $$ begin
         while not pg_try_advisory_xact_lock_shared(1) loop perform pg_sleep(0.02); end loop;
         return null;
       end $$;
       create trigger stall before insert on docs execute function stall()`,
    );
});
afterAll(async () => {
  await gateway[Symbol.asyncDispose]();
});

/** Counts the sessions of a gateway in the database of each node, continuously. */
class Census implements AsyncDisposable {
  readonly #clients: readonly pg.Client[];
  readonly #counting: Promise<void>[];
  readonly most: number[] = [];
  mostOfDecisions = 0;
  #over = false;

  static async begin(): Promise<Census> {
    const clients = gateway.nodes.map(({ url }) => new pg.Client(url));
    for (const client of clients) await client.connect();
    return new Census(clients);
  }

  private constructor(clients: readonly pg.Client[]) {
    this.#clients = clients;
    this.#counting = clients.map((client, at) => this.#count(client, at));
  }

  async #count(client: pg.Client, at: number): Promise<void> {
    this.most[at] = 0;
    while (!this.#over) {
      const { rows } = await client.query<{ count: number; decisions: number }>(
        `select count(*) filter (where application_name <> 'pgquorum control')::integer as count,
           count(*) filter (where application_name = 'pgquorum control')::integer as decisions
         from pg_stat_activity where datname = current_database() and application_name like 'pgquorum%'`,
      );
      this.most[at] = Math.max(this.most[at]!, rows[0]!.count);
      this.mostOfDecisions = Math.max(this.mostOfDecisions, rows[0]!.decisions);
      await pause(5);
    }
  }

  async [Symbol.asyncDispose](): Promise<void> {
    this.#over = true;
    await Promise.all(this.#counting);
    for (const client of this.#clients) await client.end();
  }
}

const upsert = (id: string, query: string) =>
  gateway.send('POST', `${vectors}?${query}`, { body: { vectors: [{ id, embedding: [1] }] } });

/** Calls `work` `count` times, with up to `width` calls at once. */
async function atOnce<T>(count: number, width: number, work: (at: number) => Promise<T>): Promise<T[]> {
  const results: T[] = [];
  let next = 0;
  await Promise.all(
    Array.from({ length: width }, async () => {
      for (let at = next++; at < count; at = next++) results.push(await work(at));
    }),
  );
  return results;
}

/**
 * Makes all writes to docs on the node stall until the end of the block. A trigger sleeps, so the writes keep their
 * connections. Writes that wait for a lock would release them.
 */
async function blockWrites(place: number): Promise<AsyncDisposable> {
  const client = new pg.Client(gateway.nodes[place]!.url);
  await client.connect();
  await client.query('select pg_advisory_lock(1)');
  return { [Symbol.asyncDispose]: () => client.end() };
}

const base = () => `http://127.0.0.1:${gateway.gateway.httpPort}`;

test('writes, reads, searches, streams of changes and changes of collections share them', async () => {
  const verbs = [
    (id: string) => upsert(id, 'consistency=all'),
    (id: string) => upsert(id, 'consistency=one'),
    (id: string) => gateway.send('GET', `${vectors}/${id}?consistency=quorum`),
    () => gateway.send('POST', '/v1/collections/docs/search', { body: { embedding: [1], k: 3 } }),
  ];
  await atOnce(20, 4, (at) => upsert(`k${at}`, 'consistency=all'));
  const census = await Census.begin();
  {
    await using _census = census;
    await using listener = await listen(base());
    const load = atOnce(400, 48, (at) => verbs[at % verbs.length]!(`k${at % 20}`));
    const made = await gateway.send('PUT', '/v1/collections/more', { body: { dimension: 1 } });
    expect(made.status).toBe(201);
    const statuses = (await load).map(({ status }) => status);
    // A node that is too slow for so many requests returns 503.
    expect(statuses.filter((status) => status !== 503).every((status) => status === 200)).toBe(true);
    const last = (await upsert('last', 'consistency=one')).body as { results: { id: string }[] };
    await eventually('the changes are reported', () =>
      listener.changes.some(({ key }) => key === last.results[0]!.id),
    );
  }
  expect(Math.max(...census.most)).toBeLessThanOrEqual(most);
  expect(census.mostOfDecisions).toBeLessThanOrEqual(1);
  expect(Math.min(...census.most)).toBeGreaterThanOrEqual(requestsMost - 1);
});

test('requests that ran out of time leave no more behind than there may be', async () => {
  const census = await Census.begin();
  {
    await using _census = census;
    await using _blocked = await blockWrites(0);
    const answers = await atOnce(90, 30, (at) => upsert(`k${at}`, 'consistency=one&timeoutMs=150'));
    expect(answers.some(({ status }) => status === 504)).toBe(true);
  }
  expect(Math.max(...census.most)).toBeLessThanOrEqual(most + 1); // the connection that holds the lock
  expect((await upsert('after', 'consistency=all')).status).toBe(200);
});

test('who finds none free waits for a moment, and is then told when to come back', async () => {
  let sent: ReturnType<typeof upsert>[];
  {
    await using _blocked = await blockWrites(0);
    await using _other = await blockWrites(1);
    sent = Array.from({ length: 3 * requestsMost }, (_, at) => upsert(`w${at}`, 'consistency=one'));
    const refused = await Promise.race(sent);
    expect(refused).toMatchObject({ status: 503, body: { code: 'overloaded' } });
    expect(refused.headers.get('retry-after')).toBe('1');
  }
  const statuses = (await Promise.all(sent)).map(({ status }) => status);
  expect(new Set(statuses)).toEqual(new Set([200, 503]));
});

test('writes with a key do not depend on a node that has no connection free for them', async () => {
  const other = `/v1/collections/${nameWithPrimary('other', 'n2', 2)}`;
  await gateway.send('PUT', other, { body: { dimension: 1 } });
  await using _blocked = await blockWrites(0);
  const stuck = Array.from({ length: 2 * requestsMost }, (_, at) =>
    upsert(`f${at}`, 'consistency=one&timeoutMs=6000'),
  );
  // The idempotency key decides which node stores the request, so try several keys.
  for (const key of ['a', 'b', 'c', 'd'])
    expect(
      await gateway.send('POST', `${other}/vectors?consistency=one`, {
        body: { vectors: [{ id: 'a', embedding: [1] }] },
        headers: { 'idempotency-key': key },
      }),
    ).toMatchObject({ status: 200 });
  await Promise.all(stuck);
});
