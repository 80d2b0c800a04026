/** Plays a few files of the suites, others in each run, and shows that their judge can fail. */
import { afterAll, expect, test } from '@jest/globals';
import { seedOr } from '#testing/variables.ts';
import { stepsOf } from './files.ts';
import { Player } from './player.ts';
import { fetchSuites } from './sources.ts';
import { split } from './steps.ts';

/** Short files in which the long run has found no fault. */
const holding = [
  'boolean',
  'pgvector.copy',
  'varchar',
  'select_having',
  'macaddr8',
  'pgvector.btree',
  'select_implicit',
  'pg_lsn',
  'timetz',
  'pgvector.hnsw_bit',
  'circle',
  'case',
  'inet',
  'pgvector.ivfflat_halfvec',
  'uuid',
];
const filesPerRun = 3;

const sources = await fetchSuites();
if (sources.kind === 'unavailable')
  process.stderr.write(`left out: the suites of Postgres and pgvector, because ${sources.reason}\n`);
const seed = seedOr();
const drawn = Array.from({ length: filesPerRun }, (_, at) => holding[(seed + at) % holding.length]!);

const player = new Player();
afterAll(() => player[Symbol.asyncDispose]());

(sources.kind === 'available' ? test : test.skip).each(drawn)(
  `the file %s has no fault with added keys (PGQUORUM_TEST_SEED=${seed})`,
  async (file) => {
    const { folder } = sources as { folder: string };
    const { faults, counts } = await player.play(stepsOf(folder, file, 'keyed')!);
    expect(faults).toEqual([]);
    expect(counts.equal).toBeGreaterThan(0);
  },
);

/** Changes a node that is not the writer, in a way that pgquorum does not notice. */
async function plant(sql: string): Promise<void> {
  const nodes = await player.nodes();
  await nodes.caughtUp();
  await nodes.cluster.asSuper((nodes.writer + 1) % 3, `set event_triggers = off; ${sql}`);
}

test('the judge finds a row and a definition that differ on a node, but not the rows of a local table', async () => {
  const nodes = await player.nodes();
  await using psql = await nodes.psql('all');
  const script = `create table kept (id int primary key, n int default 1); insert into kept values (1);
    create table keyless (n int); insert into keyless values (1);`;
  for (const step of split(script)) expect((await psql.play(step)).error).toBeUndefined();
  expect(await nodes.compare({ warnings: [], explained: [] }, () => true)).toEqual([]);

  // No peer reads the changes of a session that has a replication origin.
  await plant(`select pg_replication_origin_create('planted'); select pg_replication_origin_session_setup('planted');
    alter table kept disable trigger user; update kept set n = 2; alter table kept alter n set default 3`);
  const [breach] = await nodes.compare({ warnings: [], explained: [] }, () => true);
  expect(breach?.kind).toBe('silent difference');
  expect(breach?.why).toMatch(/^default value for public\.kept\.n: .* has 3/m);
  expect(breach?.why).toMatch(/^rows of public\.kept: /m);
  expect(await nodes.startOver()).toBe(true);
});

test('the judge finds a stop, and plays the rest of the file on a new cluster', async () => {
  await plant(`create function public.taken() returns int language sql return 1`);
  const script = `create function taken() returns int language sql return 2;
    drop function taken;
    select 1;`;
  const { faults, counts } = await player.play(split(script));
  expect(faults).toEqual([
    expect.objectContaining({ kind: 'stop', why: expect.stringContaining('already exists') }),
  ]);
  expect(counts.equal).toBe(2);
});
