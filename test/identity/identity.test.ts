/**
 * A node goes back to an earlier state: it is restored from a copy of its stopped data folder or from a base backup, or
 * promoted from a physical standby. The node would then reuse write counters that the other nodes already know from its
 * lost writes. So it continues under another node number, and gets the lost writes back from the others. No write made
 * meanwhile may be lost: not on the other nodes, and not on the node itself before the problem was noticed.
 */
import { expect, test } from '@jest/globals';
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';
import type { TestServer } from '#testing/servers.pg.ts';
import { query } from '#testing/query.pg.ts';
import { isLong } from '#testing/variables.ts';
import { eventually } from '#testing/wait.ts';
import type { NodeNumber } from '#core/model/clocks/dot.ts';
import { confirming } from './confirming.ts';
import { baseBackup, cloneOf, copyFolder, identityOf, promote } from './copies.ts';
import { audit, goBack, impatient, startWriting, written, type WrittenCluster } from './writers.ts';

/** Starts a clone beside the first node. The clone must stay unconfirmed, and the original must keep its number. */
async function cloneBeside({ cluster, servers }: WrittenCluster): Promise<void> {
  const [first] = servers as [TestServer];
  const before = await identityOf(first);
  const clone = await cloneOf(cluster, first);
  // Each node regularly sends its peers a random nonce, which it also stores. Until the original has sent a nonce that
  // the clone lacks, the peers cannot distinguish the two.
  await eventually('the original has identified itself again', async () => {
    const sql = 'select nonce from pgquorum.remembered where name = $1';
    const [remembered] = await query<{ nonce: string }>(servers[1]!, sql, [first.name]);
    return (
      (await query(clone, 'select from pgquorum.nonce where nonce = $1', [remembered!.nonce])).length === 0
    );
  });
  const node = (server: TestServer, number: number) => ({
    name: server.name,
    number: number as NodeNumber,
    spare: null,
    address: { name: server.name, url: server.url, zone: 'z', weight: 1 },
  });
  await using _ = confirming(
    node(clone, before.number),
    servers.slice(1).map((server, at) => node(server, at + 100)),
  );
  await eventually('the clone is left out', async () =>
    (await identityOf(clone)).problem?.startsWith('another database identified itself'),
  );
  expect(await identityOf(clone)).toMatchObject({ number: before.number, confirmed: false });
  expect(await identityOf(first)).toMatchObject({ number: before.number, confirmed: true, problem: null });
}

test('a node that was put back, restored or promoted takes another number, and nothing is lost or back', async () => {
  await using writing = await startWriting({ replicators: 'each', env: impatient });
  const { cluster, servers, writers } = writing;
  const [first, second, third] = servers as [TestServer, TestServer, TestServer];
  const backup = (name: string): string => join(cluster.folder, `backup-${name}`);

  // Restores a copy of the stopped server's data folder. Nothing in the copy shows that it is out of date.
  await first.stop();
  await copyFolder(first.dataDir, backup('first'));
  await first.start();
  await written(writers[0]!, 10);
  await goBack(writing, 0, async () => copyFolder(backup('first'), first.dataDir));

  // Restores a base backup, which has no replication slots, and starts it normally. This runs only with
  // the long form, because the other cases use the same steps.
  if (isLong) {
    await baseBackup(second, backup('second'), []);
    await written(writers[1]!, 10);
    await goBack(writing, 1, async () => copyFolder(backup('second'), second.dataDir));
  }

  // A standby that was behind is promoted.
  await baseBackup(third, backup('third'), []);
  await written(writers[2]!, 10);
  const promoting = goBack(writing, 2, async () => {
    await copyFolder(backup('third'), third.dataDir);
    writeFileSync(join(third.dataDir, 'standby.signal'), '');
  });
  await eventually('the standby is up', async () => {
    const [row] = await query<{ standby: boolean }>(third, 'select pg_is_in_recovery() as standby');
    return row!.standby;
  });
  await promote(third);
  await promoting;

  await cloneBeside(writing);
  await audit(writing);
  for (const replicator of cluster.replicators) await replicator.stop();
});
