/**
 * Runs the examples of the README and of the first steps exactly as a reader copies them. The README stops a node, so
 * it has a cluster of its own. The first steps share one: commands, curl, psql and TypeScript. For Python, see
 * test/documents/readme-python.test.ts.
 */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { eventually } from '#testing/wait.ts';
import { print } from './examples.ts';
import { firstSteps, psqlAvailable, readmeCluster, type ReadmeCluster } from './readme-cluster.ts';
import { readerOf } from './transcript.ts';

const available = await psqlAvailable();
if (!available) process.stderr.write(`skipped: psql in the first steps (there is none on this machine)\n`);
const testWithPsql = available ? test : test.skip;

let cluster: ReadmeCluster;
beforeAll(async () => {
  cluster = await readmeCluster();
});
afterAll(async () => cluster?.[Symbol.asyncDispose]());

test('in the lines of the README, a write survives its node', async () => {
  await using reader = await readerOf('README.md', {
    '$ npm start': '$ pgquorum up',
    '$ npm test': '',
    'npx pgquorum': 'pgquorum',
    // On a busy machine, other replicas may answer first.
    'version 1.1, on n1, n2': '…',
  });
  expect(await reader.follow()).toContain('still here');
});

test('a collection and a write', async () => {
  expect(await cluster.shell(cluster.command('collections create docs'))).toContain('docs is ready');
  expect(await cluster.shell(cluster.command('put docs a'))).toContain('a is written');
});

testWithPsql('psql on a node', async () => {
  const n1 = cluster.command('n1=');
  await eventually('the row is on n1', async () =>
    (await cluster.shell(n1, cluster.command('-c "select * from docs"'))).includes('[1,0,0]'),
  );
  expect(await cluster.shell(n1, cluster.command('insert into docs'))).toContain('INSERT 0 1');
  await eventually('what psql wrote is found', async () =>
    (await cluster.shell(cluster.command('curl localhost:8080/v1/collections/docs/search'))).includes(
      '"id":"b"',
    ),
  );
  expect(await cluster.shell(cluster.command('pgquorum search docs'))).toMatch(/^a .*first/m);
  expect(await cluster.shell(n1, cluster.command('-c "select * from pgquorum.search'))).toMatch(
    /^ a +\| +0$/m,
  );
});

testWithPsql('two nodes that change one row at the same time, and the loser restored', async () => {
  const step = (part: string): string => cluster.command(part);
  const meet = ['n1=', 'n2=', 'change()', 'change "$n1"'].map(step);
  const [id] = await eventually('a conflict', async () => {
    await cluster.shell(...meet);
    return /^[\da-f-]{36}(?= +docs +a )/m.exec(await cluster.shell(step('conflicts list')));
  });
  const restored = await cluster.shell(step('conflicts restore').replace(/\S+$/, id));
  expect(restored).toMatch(/^a of docs is restored\nTo undo this: /);
});

test('TypeScript', async () => {
  expect(await print(cluster.block('ts', firstSteps))).toEqual(['c']);
});
