/**
 * Requests with an idempotency key. Each is sent until it is acknowledged, and may be sent again much later, during
 * another fault. It must take effect exactly once. One counter is changed by SQL instead, without idempotency keys.
 */
import { expect } from '@jest/globals';
import type { PgquorumClient, WriteOptions } from '../../../libs/client/index.ts';
import { patient, surely, type Client, type Workload } from '../run.ts';
import { upsert } from './keys.ts';

type Request = (api: PgquorumClient, options: WriteOptions) => Promise<unknown>;

/** Only requests younger than this are repeated. The soak test keeps the records of requests for just ten minutes. */
const repeatedWithinMs = 240_000;

export const repeats: Workload = async (run) => {
  const everywhere = await run.collection('everywhere');
  const counted = await run.collection('counted');
  for (const [collection, id] of [
    [everywhere, 'deposits'],
    [counted, 'tally'],
  ] as const)
    await upsert(
      run.client().api,
      collection,
      { id, embedding: null, metadata: { sum: 0 } },
      { ...patient, consistency: 'all' },
    );
  const sent: { readonly request: Request; readonly options: WriteOptions; readonly atMs: number }[] = [];
  const expected = { views: 0, deposits: 0, tags: new Set<string>(), rewritten: [] as string[] };
  /** The range in which the counter `stock` must end. Changes by SQL with an unknown outcome widen the range. */
  const stock = { least: 0, most: 0 };
  let keys = 0;

  async function send(
    { api }: Client,
    request: Request,
    consistency: 'one' | 'quorum' = 'quorum',
  ): Promise<true> {
    const options = { consistency, idempotencyKey: `request ${(keys += 1)}` };
    const atMs = performance.now();
    let tries = 0;
    await surely('a request is acknowledged', () => request(api, { ...options, isRetry: tries++ > 0 }));
    sent.push({ request, options, atMs });
    return true;
  }

  return {
    pauseMs: 2000,
    steps: {
      increments: (client) => {
        const increment = client.choice.between(1, 3);
        const tag = `tag ${client.choice.below(40)}`;
        expected.views += increment;
        expected.tags.add(tag);
        const crdt = { views: { increment }, tags: { add: tag } };
        const level = client.choice.of(['one', 'quorum'] as const);
        return send(client, (api, options) => api.vectors.patch(counted, 'tally', { crdt }, options), level);
      },
      'transactions with a key': (client) => {
        expected.deposits += 1;
        return send(client, (api, options) =>
          api.transaction(
            async (transaction) => {
              const { sum } = (await transaction.getForUpdate(everywhere, 'deposits'))!.metadata as {
                sum: number;
              };
              await transaction.patch(everywhere, 'deposits', { metadata: { sum: sum + 1 } });
            },
            { ...options, retryForMs: 0 },
          ),
        );
      },
      // A new row matches the filter after the delete. A repeat of the request must not delete that row.
      'deletes by filter': async (client) => {
        const metadata = { document: (keys += 1) };
        const write = (id: string) =>
          upsert(client.api, everywhere, { id, embedding: null, metadata }, patient);
        await write(`old ${metadata.document}`);
        await send(client, (api, options) =>
          api.vectors.deleteWhere(everywhere, { filter: metadata }, options),
        );
        expected.rewritten.push((await write(`new ${metadata.document}`)).id);
        return true;
      },
      'late repeats': async ({ api, choice }) => {
        const recent = sent.filter(({ atMs }) => performance.now() - atMs < repeatedWithinMs);
        for (const { request, options } of choice.some(recent, 3))
          await request(api, { ...options, isRetry: true });
        return recent.length > 0;
      },
      'increments by SQL': async ({ choice }) => {
        const by = choice.of([-2, 3, 3]);
        const [open, other] = by < 0 ? (['least', 'most'] as const) : (['most', 'least'] as const);
        const sql = `select pgquorum.counter_add($1, 'tally', 'stock', $2)`;
        const add = () => run.cluster.query(choice.of(run.initialNodes), sql, [counted, by]);
        stock[open] += by;
        await add();
        stock[other] += by;
        return true;
      },
    },
    check: async () => {
      const [found] = await run.cluster.query<{ tally: { views: number; stock: number; tags: string[] } }>(
        0,
        `select pgquorum.crdt_get('${counted}', 'tally') as tally,
          (select metadata -> 'sum' from ${everywhere} where id = 'deposits') as deposits,
          array(select unnest($1::text[]) except select id from ${everywhere}) as deleted`,
        [expected.rewritten],
      );
      const { views, deposits, tags } = expected;
      expect(found).toMatchObject({ tally: { views }, deposits, deleted: [] });
      expect(new Set(found!.tally.tags)).toEqual(tags);
      expect(found!.tally.stock).toBeGreaterThanOrEqual(stock.least);
      expect(found!.tally.stock).toBeLessThanOrEqual(stock.most);
    },
  };
};
