/** Columns are renamed and converted while two regions write: by a replicated schema change, and by hand. */
import { setTimeout as sleep } from 'node:timers/promises';
import { expect, test } from '@jest/globals';
import { hasCondition } from '#core/postgres/sqlstate.ts';
import { eventually } from '#testing/wait.ts';
import { runCli } from '../cli/run.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { attachTable, openConflicts } from '../merging/tables.ts';
import { asApp, quietly, startApplication } from './application.ts';
import { manual } from '../documents/manual.ts';

const options = { count: 2, regions: true } as const;
const columns = 'id int primary key, title text, status text, balance int not null, price numeric(10,2)';
const rowCount = 1000;
const rows = `select n, 'old', 'old', 0, 5 from generate_series(1, ${rowCount}) n`;
/** Amounts are in euros before these statements, and in cents afterwards. */
const migration = `alter table papers rename title to name;
  alter table papers alter balance type bigint using balance * 100, alter price type numeric(14,2) using price * 100`;

/** Each write edits its node's column of a row, deposits one euro, and inserts a row that costs five. */
function writeSql(place: number, turn: number, isAltered: boolean): string {
  const edited = [isAltered ? 'name' : 'title', 'status'][place];
  const euro = `case pg_typeof(balance)::text when 'integer' then 1 else 100 end`;
  return `update papers set ${edited} = 'new' where id = ${1 + (turn % rowCount)};
    update papers set balance = balance + ${euro} where id = ${1 + (turn % 3)};
    insert into papers (id, balance, price) select ${-2 * turn - place}, 0, 5 * ${euro} from papers where id = 1`;
}

async function expectNoLossDuring(cluster: Cluster, runMigration: () => Promise<void>): Promise<void> {
  cluster.regions.shape({ roundTripMs: 80 });
  const acknowledged = [0, 0];
  let isOver = false;
  const writers = cluster.places.map(async (place) => {
    await using session = await cluster.session(place);
    for (let isAltered = false; !isOver; await sleep(40)) {
      try {
        await session.query(writeSql(place, acknowledged[place]!, isAltered));
        acknowledged[place]! += 1;
      } catch (cause) {
        if (hasCondition(cause, 'undefined_column')) isAltered = true;
        else if (!hasCondition(cause, 'serialization_failure', 'deadlock_detected', 'collection_read_only'))
          throw cause;
      }
    }
  });
  const awaitWrites = (): Promise<unknown> => {
    const before = [...acknowledged];
    return eventually('both nodes take writes', async () =>
      acknowledged.every((count, place) => count > before[place]! + 15),
    );
  };
  const altering = awaitWrites().then(runMigration).then(awaitWrites);
  await Promise.race([altering, ...writers]).finally(() => (isOver = true));
  await Promise.all(writers);
  cluster.regions.shape({ roundTripMs: 0 });
  await cluster.caughtUp();
  await cluster.converged('papers');
  const [names, statuses] = acknowledged.map((count) => Math.min(count, rowCount));
  const writes = acknowledged[0]! + acknowledged[1]!;
  const expected = [{ names, statuses, cents: 100 * writes, converted: rowCount + writes }];
  expect(
    await cluster.everywhere(`select count(*) filter (where name = 'new')::int as names,
      count(*) filter (where status = 'new')::int as statuses, sum(balance)::int as cents,
      count(*) filter (where price = 500)::int as converted from papers`),
  ).toEqual([expected, expected]);
  expect(await openConflicts(cluster, 'papers')).toEqual([]);
  await cluster.healthy();
}

test('a replicated rename and a conversion lose no merged column, deposit or insert', async () => {
  await using cluster = await startApplication(options);
  await cluster.ready();
  const migrate = (sql: string) => quietly(cluster, () => asApp(cluster, 0, sql));
  await migrate(`create table papers (${columns}); insert into papers ${rows};
    select pgquorum.set_merge('papers', counters => '{balance}', merge => 'columns')`);
  await expectNoLossDuring(cluster, async () => void (await asApp(cluster, 1, migration)));
});

test('the procedure by hand in the manual loses none either', async () => {
  await using cluster = await startCluster(options);
  await attachTable(cluster, 'papers', {
    columns,
    rows,
    conflicts: { counters: ['balance'], merge: 'columns' },
  });
  const page = manual('docs/operating/repair.md#trouble-with-a-table');
  const lines = /```sh\nset -e\n([^]*?)\n```/.exec(page)![1]!.split('\n');
  const env = { PGQUORUM_URL: cluster.gateways[0]!.url };
  await expectNoLossDuring(cluster, async () => {
    for (const line of lines) {
      if (line.startsWith('for node')) await cluster.everywhere(migration);
      else expect(await runCli(line.split(' ').slice(1), { env })).toMatchObject({ code: 0 });
    }
  });
});
