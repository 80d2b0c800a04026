/**
 * Applications that do not know pgquorum and use common libraries. They must work unchanged before, during and after
 * their tables are attached. They write on one node and migrate their schema there. The other nodes must follow and
 * return the same data.
 */
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { isPgquorumError } from '#core/platform/errors/error.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../../harness/cluster.ts';
import { attach, attachAll, rowsOf, runAttachJob, startAttachJob } from './attaching.ts';
import { runVerify } from '../../verify/run-verify.ts';
import { pythonClientsProblem, runClients, type Step } from './foreign-clients/python-clients.ts';
import { manual } from '../../documents/manual.ts';

const problem = await pythonClientsProblem();
if (problem !== undefined) process.stderr.write(`skipped: clients in Python (${problem})\n`);

let cluster: Cluster;
const url = (place: number): string => cluster.nodes[place]!.url;

(problem === undefined ? describe : describe.skip)('applications in Python', () => {
  beforeAll(async () => {
    cluster = await startCluster({ count: 3, started: 'nodes' });
    cluster.edges.startAll();
  });
  afterAll(() => cluster[Symbol.asyncDispose]());

  /** Waits until all nodes have the same rows and nothing is parked. */
  const same = (...tables: string[]) =>
    eventually(
      'all nodes hold the same rows',
      async () => {
        for (const table of tables) {
          const [first, ...others] = await Promise.all(
            [0, 1, 2].map((place) => rowsOf(cluster, place, table)),
          );
          if (others.some((rows) => JSON.stringify(rows) !== JSON.stringify(first))) return false;
        }
        return true;
      },
      { everyMs: 200 },
    );

  test('SQLAlchemy with Alembic and a store of LangChain work on one node while the others follow', async () => {
    // The application's own migrations create the tables on every node, with a foreign key and a sequence.
    await runClients(
      ...[0, 1, 2].map((place): Step => ['orm', 'migrate', url(place), '0001']),
      ['store', 'make', url(0)],
      ['orm', 'work', url(0), 1],
      ['store', 'work', url(0), 1],
    );
    const tables = ['authors', 'documents', 'notes'];
    await setApart('authors');
    for (const table of tables) await attach(cluster, table, { table: `public.${table}` });
    const jobs = await Promise.all(tables.map((table) => startAttachJob(cluster, table)));
    const [, ...ended] = await Promise.all([
      runClients(['orm', 'work', url(0), 2], ['store', 'work', url(0), 2]),
      ...jobs.map((job) => runAttachJob(cluster, job)),
    ]);
    expect(ended.map(({ state, error }) => [state, error])).toEqual(tables.map(() => ['done', null]));

    // A migration without data steps, while the tables are attached. The other nodes are migrated first.
    const [seen, found] = (
      await runClients(
        ...[2, 1, 0].map((place): Step => ['orm', 'migrate', url(place), 'head']),
        ['orm', 'work', url(0), 3],
        ['store', 'work', url(0), 3],
      )
    ).slice(3);
    await same(...tables);
    expect((seen as { authors: unknown[] }).authors).toEqual([1, 2, 3].map((turn) => [`author ${turn}`, 49]));
    expect(found).toHaveLength(5);
    for (const place of [1, 2]) {
      expect(await cluster.query(place, 'select count(rating)::int as n from documents')).toEqual([
        { n: 147 },
      ]);
      expect(await cluster.query(place, 'select from pgquorum.dead_letter')).toEqual([]);
      expect(await cluster.query(place, 'select from pgquorum.conflict')).toEqual([]);
    }
    // The other nodes return the same data, and the applications continue on one of them.
    const elsewhere = await runClients(
      ...[1, 2].flatMap((place): Step[] => [
        ['orm', 'read', url(place)],
        ['store', 'search', url(place)],
      ]),
      ['orm', 'work', url(1), 4],
      ['store', 'work', url(1), 4],
    );
    expect(elsewhere.slice(0, 4)).toEqual([seen, found, seen, found]);
    await same(...tables);
    expect(await rowsOf(cluster, 0, 'documents')).toHaveLength(4 * 49);
  });

  test("Django's tests run in the database of one node, and in one of their own, while the others follow", async () => {
    const tables = ['shop_supplier', 'shop_product'];
    await runClients(['django_shop', 'make', url(0)], ['django_shop', 'fill', url(0), 'before']);
    const body = (table: string) => ({ table: `public.${table}`, allow: { uniqueConstraints: true } });
    for (const table of tables) {
      await setApart(table, body(table));
      await attachAll(cluster, table, body(table));
    }
    await same(...tables);
    // Django's tests truncate all tables and restart their sequences.
    await runClients(['django_shop', 'check', url(0), true], ['django_shop', 'fill', url(0), 'after']);
    for (const place of [0, 1, 2])
      await cluster.query(place, `insert into shop_supplier (name) values ('from n${place + 1}')`);
    await same(...tables);
    expect(
      await cluster.query(
        2,
        `select s.name, count(p.id)::int as products from shop_supplier s left
          join shop_product p on p.supplier_id = s.id group by s.name order by s.name`,
      ),
    ).toEqual([
      { name: 'after', products: 25 },
      ...['from n1', 'from n2', 'from n3'].map((name) => ({ name, products: 0 })),
    ]);
    // Creates and drops another database on the server of the node.
    await runClients(['django_shop', 'check', cluster.nodes[0]!.superUrl, false]);
    await same(...tables);
    for (const place of [0, 1, 2]) {
      expect(await cluster.query(place, 'select from pgquorum.dead_letter')).toEqual([]);
      expect(await cluster.query(place, 'select from pgquorum.conflict')).toEqual([]);
    }
  });

  test.each([
    { tool: 'alembic', heading: 'Alembic', table: 'stock_product', first: ['upgrade', '0001_initial'] },
    {
      tool: 'django',
      heading: 'Django',
      table: 'ledger_product',
      first: ['migrate', 'ledger', '0001_initial'],
    },
  ])('the lines of the guide for $heading change each row once', async ({ tool, heading, table, first }) => {
    const onAll = (words: string[]) =>
      [0, 1, 2].map((place): Step => ['migrating', tool, url(place), ...words]);
    await runClients(...onAll(first));
    await attach(cluster, table, { table: `public.${table}` });
    for (const place of [0, 1, 2]) await cluster.query(place, `insert into ${table} values (${place}, 5)`);
    await same(table);

    const [before, after] = guideSteps(heading, tool);
    await runClients(...before!);
    await eventually('the verification finds the nodes alike', async () => {
      const { differences, behind } = await runVerify(cluster, { collection: table });
      return differences === 0 && behind.length === 0;
    });
    // Every node has recorded every migration, so a later run of all of them repeats nothing.
    await runClients(...after!, ...onAll(tool === 'django' ? ['migrate'] : ['upgrade', 'head']));
    await cluster.query(2, `insert into ${table} values (3000000000, 7, 'new')`);
    await same(table);
    for (const place of [0, 1, 2]) {
      expect(await rowsOf(cluster, place, table)).toEqual([
        '(0,500,P0)',
        '(1,500,P1)',
        '(2,500,P2)',
        '(3000000000,7,new)',
      ]);
      await expect(cluster.query(place, `insert into ${table} values (9, 1)`)).rejects.toThrow(/"sku"/);
      expect(await cluster.query(place, 'select from pgquorum.conflict')).toEqual([]);
    }
  });

  test('mem0 drops and creates its table again on one node: health reports it, and one call repairs it', async () => {
    const body = { table: 'public.memories' };
    await runClients(['memories', 'remember', url(0), 'one']);
    await attachAll(cluster, 'memories', body);
    await runClients(['memories', 'remember', url(0), 'two']);
    await same('memories');
    await runClients(['memories', 'forget', url(0)], ['memories', 'remember', url(0), 'three']);
    expect(await cluster.query(0, 'select collection from pgquorum.changed_table')).toEqual([
      { collection: 'memories' },
    ]);
    await attachAll(cluster, 'memories', { ...body, merge: 'only:n1' });
    const [found] = await runClients(['memories', 'remember', url(0), 'four']);
    await same('memories');
    expect(await rowsOf(cluster, 2, 'memories')).toHaveLength(2 * 19);
    expect(await runClients(['memories', 'recall', url(1)], ['memories', 'recall', url(2)])).toEqual([
      found,
      found,
    ]);
  });
});

/** The commands of the guide under this heading: those before the wait, and those after it. */
function guideSteps(heading: string, tool: string): Step[][] {
  const guide = manual('docs/guides/schema-changes.md#migrations');
  const lines = /```sh\n([^]*?)```/.exec(guide.split(`### ${heading}`)[1]!)![1]!;
  const loop = /^for node in (.*); do DATABASE_URL=\$node (?:alembic|python manage\.py) (.*); done$/;
  const stepsOf = (line: string): Step[] => {
    const [, nodes, words] = loop.exec(line)!;
    const places = nodes!.split(' ').map((node) => Number(node.slice('$N'.length)) - 1);
    return places.map((place) => ['migrating', tool, url(place), ...words!.split(' ')]);
  };
  return lines.split('pgquorum verify || exit').map((part) => part.trim().split('\n').flatMap(stepsOf));
}

/** Tries to attach the table, expects a refusal because of its key, and follows the instructions in that refusal. */
async function setApart(table: string, body: object = { table: `public.${table}` }): Promise<void> {
  const refused: unknown = await attach(cluster, table, body).then(
    () => null,
    (cause: unknown) => cause,
  );
  if (!isPgquorumError(refused)) throw refused;
  const refusals = refused.extra['refusals'] as { node: string; wayOut: string }[];
  expect(refusals.length).toBeGreaterThan(0);
  for (const { node, wayOut } of refusals) {
    const place = cluster.nodes.findIndex(({ name }) => name === node);
    await cluster.query(place, /^alter sequence [^(]*/.exec(wayOut)![0]);
  }
}
