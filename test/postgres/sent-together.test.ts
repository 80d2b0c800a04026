/** Statements are sent without waiting for each other. Each must get its own result, as if it had been sent alone. */
import type { EventEmitter } from 'node:events';
import { expect, test } from '@jest/globals';
import type pg from 'pg';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { freshNodes } from '#testing/fresh-nodes.pg.ts';

/** Returns the first value of each statement, or its SQLSTATE. */
const outcomes = async (sent: readonly Promise<pg.QueryResult>[]): Promise<unknown[]> =>
  (await Promise.allSettled(sent)).map((outcome) =>
    outcome.status === 'fulfilled'
      ? Object.values((outcome.value.rows[0] as object | undefined) ?? {})[0]
      : ((outcome.reason as { code?: string }).code ?? (outcome.reason as Error).message),
  );

const withTable = async (work: (client: pg.Client) => Promise<void>): Promise<void> => {
  await using fresh = await freshNodes({ count: 1 });
  await withConnection(fresh.nodes[0]!, { application: 'together', pipeline: true }, async (client) => {
    await client.query('create table public.numbers (number int primary key)');
    await work(client);
  });
};

const insert = (client: pg.Client, number: number) =>
  client.query({
    name: 'insert',
    text: 'insert into public.numbers values ($1) returning number',
    values: [number],
  });

const numbers = async (client: pg.Client): Promise<unknown> =>
  (await client.query('select array_agg(number order by number) as held from public.numbers')).rows[0].held;

test('statements of a transaction have answers of their own, and the server sends them at once', () =>
  withTable(async (client) => {
    let reported = 0;
    const { connection } = client as unknown as { connection: EventEmitter };
    connection.on('message', ({ name }: { name: string }) => (reported += name === 'readyForQuery' ? 1 : 0));
    const sent = [
      client.query('begin'),
      insert(client, 1),
      client.query('select $1::int + 1 as sum', [2]),
      insert(client, 3),
    ];
    expect(await outcomes(sent)).toEqual([undefined, 1, 3, 3]);
    expect(reported).toBe(2); // one for `begin`, and one for the others
    expect(await outcomes([insert(client, 4), client.query('commit'), insert(client, 5)])).toEqual([
      4,
      undefined,
      5,
    ]);
    expect(reported).toBe(5);
    expect(await numbers(client)).toEqual([1, 3, 4, 5]);
  }));

test('what was sent with a statement that fails is not done, and the connection is good for the next transaction', () =>
  withTable(async (client) => {
    const later = (number: number) =>
      client.query({ name: 'later', text: 'select $1::int as number', values: [number] });
    const failing = [
      client.query('begin'),
      insert(client, 1),
      insert(client, 1),
      later(2),
      insert(client, 3),
    ];
    expect(await outcomes(failing)).toEqual([undefined, 1, '23505', '25P02', '25P02']);
    expect(await outcomes([later(4), client.query('rollback')])).toEqual(['25P02', undefined]);
    const last = [client.query('begin'), later(5), insert(client, 6), insert(client, 6)];
    expect(await outcomes(last)).toEqual([undefined, 5, 6, '23505']);
    await client.query('rollback');
    expect(await outcomes([later(7), insert(client, 8)])).toEqual([7, 8]);
    expect(await numbers(client)).toEqual([8]);
  }));

test('outside of a transaction a statement that fails undoes no other', () =>
  withTable(async (client) => {
    expect(await outcomes([insert(client, 1), insert(client, 1), insert(client, 2)])).toEqual([
      1,
      '23505',
      2,
    ]);
    expect(await numbers(client)).toEqual([1, 2]);
    const after = [
      client.query('begin'),
      insert(client, 3),
      client.query('commit'),
      insert(client, 4),
      insert(client, 4),
    ];
    expect(await outcomes(after)).toEqual([undefined, 3, undefined, 4, '23505']);
    expect(await numbers(client)).toEqual([1, 2, 3, 4]);
  }));

test('a value that can not be sent, and a connection that ends, leave no statement without an answer', () =>
  withTable(async (client) => {
    const unsendable = {
      toPostgres: () => {
        throw new Error('no value');
      },
    };
    const sent = [
      client.query('begin'),
      insert(client, 1),
      client.query('select $1::text as text', [unsendable]),
      insert(client, 2),
    ];
    expect(await outcomes(sent)).toEqual([undefined, 1, 'no value', 2]);
    await client.query('rollback');
    const cut = [
      client.query('begin'),
      insert(client, 3),
      client.query('select pg_terminate_backend(pg_backend_pid(), $1)', [1000]),
      insert(client, 4),
    ];
    const [begun, ...others] = await outcomes(cut);
    expect(begun).toBeUndefined();
    expect(others).not.toContain(4);
    expect(others).toHaveLength(3);
  }));
