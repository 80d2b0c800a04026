/** Calls of pgquorum.acquire_lease that get no answer from a replicator. */
import { expect, test } from '@jest/globals';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { eventually } from '#testing/wait.ts';
import { freshGateway } from '../harness/cluster.ts';

test('a call with a limit ends if the replicator stops after it has taken the request', async () => {
  await using gateway = await freshGateway({ count: 1 });
  await withConnection(gateway.nodes[0]!, { application: 'a test', plain: true }, async (client) => {
    await client.query(`set statement_timeout = '120s'`);
    const call = client
      .query(`call pgquorum.acquire_lease('job', 'a', wait_ms => 100)`)
      .catch((cause: unknown) => cause);
    // Simulates a replicator that takes the request and then stops.
    const take = `update pgquorum.lease_request set state = 'taken' returning id`;
    await eventually('the request is taken', async () => (await gateway.sql(0, take)).length === 1);
    expect(await call).toMatchObject({
      code: 'PQ043',
      message: expect.stringContaining('no replicator answers'),
    });
  });
});
