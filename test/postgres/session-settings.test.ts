/** A node's URL may add settings to the sessions of pgquorum, but cannot take away those that pgquorum needs. */
import { expect, test } from '@jest/globals';
import { createPool, findLostSettings, withConnection } from '#core/postgres/connect.pg.ts';
import { freshNodes } from '#testing/fresh-nodes.pg.ts';

const application = 'pgquorum test';
const settingsSql = 'select json_object_agg(name, setting) as settings from pg_settings';

test('the parameters of a URL are merged with the settings of pgquorum, which win', async () => {
  await using fresh = await freshNodes({ count: 1 });
  const parameters = new URLSearchParams({
    options: '-c work_mem=1234 -c synchronous_commit=off -c timezone=Asia/Tokyo',
    application_name: 'shop',
    sslmode: 'disable',
    idle_in_transaction_session_timeout: '999999',
    statement_timeout: '77000',
  });
  const node = { url: `${fresh.nodes[0]!.url}?${parameters.toString()}` };
  const merged = {
    work_mem: '1234',
    synchronous_commit: 'on',
    TimeZone: 'UTC',
    application_name: application,
    idle_in_transaction_session_timeout: '60000',
  };

  const single = await withConnection(node, { application }, (client) => client.query(settingsSql));
  expect(single.rows).toMatchObject([{ settings: { ...merged, statement_timeout: '77000' } }]);

  const pool = createPool(node, { application, max: 1, answerWithinMs: 20_000 });
  const pooled = await pool.query(settingsSql);
  await pool.end();
  expect(pooled.rows).toMatchObject([{ settings: { ...merged, statement_timeout: '20000' } }]);

  // Some providers choose the server by an option, so a plain connection needs the options too.
  const plain = await withConnection(node, { application, plain: true }, (client) =>
    client.query(settingsSql),
  );
  expect(plain.rows).toMatchObject([{ settings: { work_mem: '1234', application_name: application } }]);

  expect(await findLostSettings(node, { application })).toEqual([]);
});
