/** The boundary between tenants, for the common calls. tenant-operations.test.ts checks every operation. */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { digestOf } from '#core/platform/access/api-key.ts';
import { PgquorumClient } from '../../libs/client/index.ts';
import { freshGateway } from '../harness/cluster.ts';
import { type TestGateway } from '../support/gateway-fixture.ts';

/** Tenants whose keys sort right before and after the keys of acme. */
const neighbours = ['acm', 'acme.x', 'acme0'];
const grantsOf = { root: '*', acme: '*;tenant=acme' };
let gateway: TestGateway;

beforeAll(async () => {
  const keys = Object.entries(grantsOf).map(
    ([name, grants]) => `${name}=sha256:${digestOf(name).toString('hex')}:${grants}`,
  );
  gateway = await freshGateway({ count: 1, env: { PGQUORUM_API_KEYS: keys.join() } });
});
afterAll(async () => gateway?.[Symbol.asyncDispose]());

const clientOf = (apiKey: string, tenant?: string) =>
  new PgquorumClient({ url: `http://127.0.0.1:${gateway.gateway.httpPort}`, apiKey, tenant });
const row = (id: string, by: string) => ({ id, embedding: [1, 2], metadata: { color: 'red', by } });

/** Each tenant gets the row `a`. The neighbours also get the row `theirs`. */
async function create(name: string): Promise<void> {
  await clientOf('root').collections.put(name, { dimension: 2, tenant: { field: 'org' } });
  for (const tenant of neighbours)
    await clientOf('root', tenant).vectors.upsert(name, [row('a', tenant), row('theirs', tenant)]);
  await clientOf('acme').vectors.upsert(name, [row('a', 'acme')]);
}

test('a tenant counts, finds and reads only its own rows', async () => {
  await create('read');
  const { vectors } = clientOf('acme');
  const own = { id: 'a', metadata: { by: 'acme' } };
  for (const filter of [undefined, { color: 'red' }]) {
    expect(await vectors.count('read', { filter })).toMatchObject({ count: 1 });
    expect((await vectors.search('read', { embedding: [1, 2], filter })).matches).toMatchObject([own]);
  }
  expect(await vectors.get('read', 'a')).toMatchObject(own);
  for (const id of ['theirs', 'acm/a'])
    await expect(vectors.get('read', id)).rejects.toMatchObject({ code: 'vector_not_found' });
});

test('a tenant changes and deletes only its own rows', async () => {
  await create('written');
  const stored = () => gateway.sql<{ id: string }>(0, 'select id, metadata from written order by id');
  const others = (await stored()).filter(({ id }) => id !== 'acme/a');
  const { vectors } = clientOf('acme');
  await vectors.upsert('written', [row('theirs', 'acme'), row('acm/a', 'acme')]);
  await vectors.patchWhere('written', { all: true, metadata: { seen: true } });
  await vectors.deleteWhere('written', { filter: { color: 'red' } });
  expect(await stored()).toEqual(others);
});
