/**
 * A sharded collection that is large enough for the default index. Rewrites make the nodes build new graphs all the
 * time. A search must find each row as soon as it is visible, whoever has written it.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import { expect } from '@jest/globals';
import { PgquorumError, type VectorItem } from '../../../libs/client/index.ts';
import { linkedOn, notFoundSql } from '../../search/vector-index.ts';
import { withUserSession } from '../checkers/states.ts';
import type { Choice } from '../choice.ts';
import { patient, surely, type Client, type Workload } from '../run.ts';
import { upsert } from './keys.ts';
import { isAccepted } from '../../support/sharded-sql.ts';

const dimension = 8;
/** The number of rows. With three nodes, each holds two thirds of them. */
const rows = 900;
const rewritten = 40;

const vectorOf = (choice: Choice): number[] =>
  Array.from({ length: dimension }, () => choice.below(1000) / 1000);

export const searches: Workload = async (run) => {
  const { cluster, initialNodes } = run;
  const name = await run.collection('searched');
  const rewrite = async ({ api, choice }: Client, first: number, count: number): Promise<boolean> => {
    const items = Array.from({ length: count }, (_, at): VectorItem => ({
      id: `row ${(first + at) % rows}`,
      embedding: vectorOf(choice),
      metadata: { at: Date.now() },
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

  async function throughGateway({ api, choice }: Client): Promise<boolean> {
    const item = { id: `new ${written++}`, embedding: vectorOf(choice), metadata: { at: Date.now() } };
    const { token } = await upsert(api, name, item, { consistency: 'one' });
    const { matches } = await api.vectors.search(name, { embedding: item.embedding, token: token! });
    expect(matches.map(({ id }) => id)).toContain(item.id);
    return true;
  }

  /**
   * Inserts a row by SQL, and searches for it after the commit. The index may link other rows into its graph while the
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
      'searches in SQL for the newest rows': bySql,
      'rewrites of searched rows': (client) => rewrite(client, (next += rewritten), rewritten),
    },
    check: async () => {
      const counts = await cluster.everywhere<{ count: number }>(`select count(*)::int from ${name}`);
      const large = cluster.places.filter((_, at) => counts[at]![0]!.count >= 550);
      expect(large).not.toEqual([]);
      for (const place of large) {
        const { edition } = await linkedOn(cluster, place, name);
        run.say(`${cluster.nodes[place]!.name} has the edition ${edition} of ${name}`);
        expect(await cluster.query(place, notFoundSql(name, `table ${name}`))).toEqual([]);
      }
    },
  };
};
