/**
 * A sharded collection that is large enough for the default index. Rewrites make the nodes sweep their logs, and the
 * gateways read them again. A search must find each row as soon as it is visible, whoever has written it.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { expect } from '@jest/globals';
import { PgquorumClient, PgquorumError, type VectorItem } from '../../../libs/client/index.ts';
import { indexedOn, notFoundSql } from '../../features/search/vector-index.ts';
import { withUserSession } from '../checkers/states.ts';
import type { Choice } from '../choice.ts';
import { patient, surely, type Client, type Heal, type Load, type Run } from '../run.ts';
import { upsert } from './keys.ts';
import { isAccepted } from '../../support/sharded-sql.ts';

const dimension = 64;
/** The number of rows. With three nodes, each holds two thirds of them. */
const rows = 900;
const rewritten = 40;
/** Gateways remember the field `n`. The field `list` is an array, so they keep the keys that pass its filter. */
const narrowFilters = [{ n: { $lt: 20 } }, { list: { $lt: 20 } }];
const metadataOf = (n: number) => ({ at: Date.now(), n, list: [n] });

interface Written {
  readonly id: string;
  readonly embedding: number[];
  readonly token: string;
  readonly filter?: (typeof narrowFilters)[number];
}

const vectorOf = (choice: Choice): number[] =>
  Array.from({ length: dimension }, () => choice.below(1000) / 1000);

export async function searches(run: Run, { hasRestores = false } = {}): Promise<Load> {
  const { cluster, initialNodes } = run;
  const name = await run.collection('searched');
  const rewrite = async ({ api, choice }: Client, first: number, count: number): Promise<boolean> => {
    const items = Array.from({ length: count }, (_, at): VectorItem => ({
      id: `row ${(first + at) % rows}`,
      embedding: vectorOf(choice),
      metadata: metadataOf((first + at) % rows),
    }));
    const { results } = await api.vectors.upsert(
      name,
      items,
      count === rows ? patient : { consistency: 'one' },
    );
    for (const result of results) if ('error' in result) throw new PgquorumError(result.error);
    return true;
  };
  await surely('the searched rows are written', () => rewrite(run.client(), 0, rows));
  const newestNotFoundSql = notFoundSql(name, `select * from ${name} order by metadata -> 'at' desc limit 4`);
  let written = 0;
  let next = 0;
  let last: Written | null = null;

  async function expectFound(api: PgquorumClient, { id, ...search }: Written): Promise<void> {
    // The restore of a node may lose a write at the level `one`. The update for a filter may lose a conflict with the
    // insert, if another node took it. Then no search finds the row.
    const isSure = !hasRestores && search.filter === undefined;
    const exists = async (): Promise<boolean> =>
      isSure || (await api.vectors.search(name, { ...search, exact: true })).matches[0]?.id === id;
    const existed = await exists();
    const { matches, explain } = await api.vectors.search(name, { ...search, explain: true });
    if (matches[0]?.id !== id && existed && (await exists()))
      throw new Error(`the search missed ${id}: ${JSON.stringify(explain)}`);
  }

  /** Also searches for the row before, whose code may be in the memory by now. */
  async function throughGateway({ api, choice }: Client): Promise<boolean> {
    const item = { id: `new ${written++}`, embedding: vectorOf(choice) };
    const { token } = await upsert(
      api,
      name,
      { ...item, metadata: { at: Date.now() } },
      { consistency: 'one' },
    );
    const before = last;
    last = { ...item, token: token! };
    await expectFound(api, last);
    if (before !== null) await expectFound(api, before);
    return true;
  }

  /** Repeats a filter, so that the gateway knows which rows pass. Then an update lets a row pass, with its vector. */
  async function withKnownFilter({ api, choice }: Client): Promise<boolean> {
    const id = `new ${written++}`;
    const embedding = vectorOf(choice);
    const write = (n: number) =>
      upsert(api, name, { id, embedding, metadata: metadataOf(n) }, { consistency: 'one' });
    const search = { embedding, filter: choice.of(narrowFilters), k: 1 };
    await write(rows);
    await api.vectors.searchAll(
      name,
      Array.from({ length: 8 }, () => search),
    );
    await expectFound(api, { ...search, id, token: (await write(0)).token! });
    await write(rows);
    return true;
  }

  /** Searches through a new gateway, now and when the fault ends. It has no zone, so it changes nodes. */
  async function newGatewaySearches(): Promise<Heal> {
    await using starting = new AsyncDisposableStack();
    const gateway = starting.use(cluster.program('gateway', { isChild: false }));
    await gateway.start();
    const client = { ...run.client(), api: new PgquorumClient({ url: gateway.url }) };
    const search = async (): Promise<void> => {
      for (let times = 0; times < 6; times++)
        await surely('the new gateway finds a row', () => throughGateway(client));
    };
    await search();
    const running = starting.move();
    return async () => {
      await using _ = running;
      await search();
    };
  }

  /**
   * Inserts a row by SQL, and searches for it after the commit. Gateways may read later entries of the log while the
   * transaction is open. Also searches for the newest rows of the node, which include replicated rows.
   */
  const bySql = ({ choice }: Client): Promise<boolean> =>
    withUserSession(cluster.nodes[choice.of(initialNodes)]!, async (session) => {
      const id = `new ${written++}`;
      await session.query('set pgquorum.scope = node; begin');
      const insert = session.query(`insert into ${name} values ($1, $2, $3)`, [
        id,
        JSON.stringify(vectorOf(choice)),
        { at: Date.now() },
      ]);
      if (!(await isAccepted(insert))) return false;
      expect((await session.query(newestNotFoundSql)).rows).toEqual([]);
      if (choice.chance(20)) await sleep(1500);
      await session.query('commit');
      const own = await session.query(notFoundSql(name, `select * from ${name} where id = $1`), [id]);
      expect(own.rows).toEqual([]);
      return true;
    });

  return {
    pauseMs: 1500,
    steps: {
      'searches for a row just written': throughGateway,
      'searches with a repeated filter': withKnownFilter,
      'searches in SQL for the newest rows': bySql,
      'rewrites of searched rows': (client) => rewrite(client, (next += rewritten), rewritten),
    },
    faults: { 'new gateway searches': newGatewaySearches },
    check: async () => {
      const counts = await cluster.everywhere<{ count: number }>(`select count(*)::int from ${name}`);
      const large = cluster.places.filter((_, at) => counts[at]![0]!.count >= 550);
      expect(large).not.toEqual([]);
      for (const place of large) {
        const { edition } = await indexedOn(cluster, place, name);
        run.say(`${cluster.nodes[place]!.name} has the edition ${edition} of ${name}`);
        expect(await cluster.query(place, notFoundSql(name, `table ${name}`))).toEqual([]);
      }
    },
  };
}
