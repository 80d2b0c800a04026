/**
 * Shows frame by frame what the port holds back. While the other nodes are stalled, the port warns that it waits. All
 * that a client has received before this warning has passed without a majority.
 */
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { tailBytesMax } from '#core/writer/sql-port/answers.ts';
import { shardOf } from '#core/model/placement/partitioning.ts';
import { testDefinition } from '#testing/definition.ts';
import { eventually } from '#testing/wait.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { createPortRole, patientEnv, portUrl, writerPlace } from '../harness/sql-port.ts';
import { followAdvice, untilProblem } from '../health/health-fixture.ts';
import { execute, serialize, Wire } from './wire.ts';

const warning = 'PQ070';

let cluster: Cluster;
let writer: number;
let others: number[];

beforeAll(async () => {
  cluster = await startCluster({
    collections: { docs: {}, posts: { conflicts: { strategy: 'crdt', crdt: { likes: 'pn-counter' } } } },
    gateways: 2,
    env: patientEnv,
    tuning: { sqlCommitLateMs: 50 },
  });
  await createPortRole(cluster);
  await cluster.ready();
  writer = await writerPlace(cluster);
  others = cluster.places.filter((place) => place !== writer);
  await cluster.query(
    writer,
    `insert into posts (id) values ('liked');
     create table local (id integer);
     create function add_doc() returns text language sql as $$ ${insert} returning id $$;
     create procedure add_and_fail() language plpgsql as $$ begin ${insert}; commit; perform 1 / 0; end $$`,
  );
});
afterAll(() => cluster?.[Symbol.asyncDispose]());

const insert = 'insert into docs (id) values (gen_random_uuid())';

/** Runs `work` while these nodes cannot advance their positions. */
async function whileStalled(
  places: readonly number[],
  work: (resume: () => Promise<void>) => Promise<unknown>,
): Promise<void> {
  await using sessions = new AsyncDisposableStack();
  for (const place of places)
    await sessions.use(await cluster.session(place)).query('begin; lock pgquorum.progress in exclusive mode');
  // A wait may end at once if the other nodes have all that there is.
  await cluster.query(writer, insert);
  await work(() => sessions.disposeAsync());
}

const withoutWarnings = (words: readonly string[]): string[] => words.filter((word) => word !== warning);
const { query, sync, flush } = serialize;

test.each<[string, Buffer[], string[], string[]]>([
  [
    'the rows of a statement in autocommit',
    [query(`${insert} returning id`)],
    [],
    ['row', 'INSERT 0 1', 'ready I'],
  ],
  [
    'the same in the extended protocol',
    [execute(`${insert} returning id`), flush(), sync()],
    [],
    ['row', 'INSERT 0 1', 'ready I'],
  ],
  [
    'only the commit of a transaction',
    [query('begin'), query(insert), query('commit')],
    ['BEGIN', 'ready T', 'INSERT 0 1', 'ready T'],
    ['COMMIT', 'ready I'],
  ],
  [
    'a commit that begins the next transaction',
    [query('begin'), query(insert), query('commit and chain')],
    ['BEGIN', 'ready T', 'INSERT 0 1', 'ready T'],
    ['COMMIT', 'ready T'],
  ],
  [
    'all that follows a commit',
    [query(`begin; ${insert}`), query('commit; begin; select 1')],
    ['BEGIN', 'INSERT 0 1', 'ready T'],
    ['COMMIT', 'BEGIN', 'row', 'SELECT 1', 'ready T'],
  ],
  ['a write that looks like a read', [query('select add_doc()')], [], ['row', 'SELECT 1', 'ready I']],
  [
    'a write that has changed no row',
    [query(`delete from docs where id = 'none'`)],
    [],
    ['DELETE 0', 'ready I'],
  ],
  [
    'the violation of a constraint',
    [query(`insert into posts (id) values ('liked')`)],
    [],
    ['23505', 'ready I'],
  ],
  ['a procedure that commits and then fails', [query('call add_and_fail()')], [], ['22012', 'ready I']],
  [
    'a change of a CRDT field',
    [query(`select pgquorum.counter_add('posts', 'liked', 'likes', 1)`)],
    [],
    ['row', 'SELECT 1', 'ready I'],
  ],
  [
    'a write after the session has reset its settings, and hides notices',
    [query('discard all'), query('set client_min_messages = error'), query(insert)],
    ['DISCARD ALL', 'ready I', 'SET', 'ready I'],
    ['INSERT 0 1', 'ready I'],
  ],
  [
    'a block that commits before the Sync',
    [execute(`do $$ begin ${insert}; commit; end $$`), flush()],
    [],
    ['DO'],
  ],
])('the port holds %s until a majority has it', async (_, frames, passing, held) => {
  using wire = await Wire.open(portUrl(cluster));
  await whileStalled(others, async () => {
    expect(await wire.send(...frames).upTo(warning)).toEqual([...passing, warning]);
    expect(wire.seen).toEqual([]);
  });
  expect(withoutWarnings(await wire.upTo(held.at(-1)!))).toEqual(held);
});

test('before its Sync, a pipeline gets all answers but that to a commit, also after skipped messages', async () => {
  using wire = await Wire.open(portUrl(cluster));
  const data = serialize.copyData(Buffer.from('copied\n'));
  wire.send(execute('copy docs (id) from stdin'), sync(), data, serialize.copyDone(), sync());
  expect(withoutWarnings(await wire.upTo('ready I'))).toEqual(['COPY 1', 'ready I']);
  expect(await wire.send(execute('wrong'), query('select'), sync()).upTo('ready I')).toEqual([
    '42601',
    'ready I',
  ]);
  await whileStalled(others, async () => {
    expect(await wire.send(execute('begin'), execute(insert), flush()).upTo('INSERT 0 1')).toEqual([
      'BEGIN',
      'INSERT 0 1',
    ]);
    expect(await wire.send(execute('commit'), flush()).upTo(warning)).toEqual([warning]);
  });
  expect(await wire.upTo('COMMIT')).toEqual(['COMMIT']);
});

test('the commit of a transaction that another session has prepared is held', async () => {
  await (
    await cluster.session(portUrl(cluster))
  ).query(`begin; ${insert}; prepare transaction '${cluster.name}'`);
  using wire = await Wire.open(portUrl(cluster));
  await whileStalled(others, async () => {
    expect(await wire.query(`commit prepared '${cluster.name}'`).upTo(warning)).toEqual([warning]);
  });
  expect(await wire.upTo('ready I')).toEqual(['COMMIT PREPARED', 'ready I']);
});

test('health names the nodes for which a commit waits', async () => {
  using wire = await Wire.open(portUrl(cluster));
  await whileStalled(others, async (resume) => {
    wire.query(insert);
    const why = others.map((place) => `Node ${cluster.nodes[place]!.name} is behind`).join('. ');
    await followAdvice(cluster.gateway, { code: 'sql_commits_wait', why }, resume);
  });
});

test('of a long answer only the end is held', async () => {
  using wire = await Wire.open(portUrl(cluster));
  const rowBytes = tailBytesMax / 8;
  await whileStalled(others, async () => {
    wire.query(
      `insert into docs (id) select 'long' || g from generate_series(1, 100) g returning repeat('x', ${rowBytes})`,
    );
    await untilProblem(cluster.gateway, { code: 'sql_commits_wait' });
    await eventually('most rows have passed', () => wire.seen.length > 80);
    expect(withoutWarnings(wire.seen).length).toBeLessThanOrEqual(93);
  });
  expect(withoutWarnings(await wire.upTo('ready I'))).toHaveLength(102);
});

test('reads, tables that are not replicated, and the level one do not wait', async () => {
  const usual = await cluster.session(portUrl(cluster));
  const hasty = await cluster.session(portUrl(cluster, { consistency: 'one' }));
  const notices: unknown[] = [];
  for (const session of [usual, hasty]) session.on('notice', (notice) => notices.push(notice));
  await whileStalled(others, async () => {
    await usual.query('begin; select from docs; insert into local values (1); commit');
    await usual.query(`begin; set local pgquorum.consistency = one; ${insert}; commit`);
    await hasty.query(insert);
  });
  expect(notices).toEqual([]);
  await expect(usual.query(`set pgquorum.consistency = most; ${insert}`)).rejects.toMatchObject({
    code: '22023',
  });
});

test('a stalled node holds up only the level all', async () => {
  using wire = await Wire.open(portUrl(cluster, { consistency: 'all' }));
  const usual = await cluster.session(portUrl(cluster));
  await whileStalled([others[0]!], async () => {
    await wire.query(insert).upTo(warning);
    await usual.query(`insert into docs (id) values ('on a majority')`);
    expect(await cluster.query(others[1]!, `select from docs where id = 'on a majority'`)).toHaveLength(1);
    expect(wire.seen).toEqual([]);
  });
  await wire.upTo('ready I');
});

test('a session on the nearest node waits for a majority too', async () => {
  const near = others[0]!;
  const { gateway } = await cluster.startGateway({ PGQUORUM_ZONE: cluster.nodes[near]!.zone });
  const url = Object.assign(new URL(portUrl(cluster, { route: 'nearest' })), {
    port: String(gateway.sqlPort),
  });
  // A node that was late a moment ago is passed over.
  const session = await eventually('a session reaches the node of the zone', async () => {
    const opened = await cluster.session(url.href);
    const { rows } = await opened.query('select from pgquorum.node where name = $1', [
      cluster.nodes[near]!.name,
    ]);
    return rows.length > 0 ? opened : opened.end().then(() => false as const);
  });
  await session.query(`insert into docs (id) values ('near')`);
  expect(
    (await cluster.everywhere(`select from docs where id = 'near'`)).flat().length,
  ).toBeGreaterThanOrEqual(2);
});

test.each([0, 1])(
  'a cancel request at gateway %i ends a statement, but releases no held answer',
  async (gateway) => {
    using wire = await Wire.open(portUrl(cluster));
    const url = portUrl(cluster, { gateway });
    await wire
      .query(`do $$ begin ${insert}; raise notice 'begun'; perform pg_sleep(600); end $$`)
      .upTo('00000');
    await wire.cancelAt(url);
    expect(withoutWarnings(await wire.upTo('ready I'))).toEqual(['57014', 'ready I']);
    await whileStalled(others, async () => {
      await wire.query(insert).upTo(warning);
      await wire.cancelAt(url);
      expect(wire.seen).toEqual([]);
    });
    expect(await wire.upTo('ready I')).toEqual(['INSERT 0 1', 'ready I']);
  },
);

test('a session whose server connection ends gets no held answer', async () => {
  using wire = await Wire.open(portUrl(cluster));
  await wire.query('set synchronous_commit = off').upTo('ready I');
  await whileStalled(others, async () => {
    await wire.query(insert).upTo(warning);
    const { processID } = wire.messages.find(({ name }) => name === 'backendKeyData')!;
    await cluster.asSuper(writer, `select pg_terminate_backend(${processID})`);
    expect(await wire.closed()).toEqual(['08007']);
  });
  const { body } = await cluster.gateway.send('GET', '/metrics');
  expect(body).toMatch(/^pgquorum_sql_port_sessions_ended_total\{outcome="in_doubt".*\} 1$/m);
});

test('only a transaction that may have written shards waits for their replicas', async () => {
  await cluster.create('pairs', { replicationFactor: 2 });
  await cluster.ready();
  const map = await cluster.map('pairs');
  const [stalled, held] = [others[0]!, writer].map((place) => cluster.nodes[place]!.name);
  const id = Array.from({ length: 50 }, (_, at) => `p${at}`).find((candidate) => {
    const { replicas } = map[shardOf(candidate, testDefinition)]!;
    return replicas.includes(stalled!) && replicas.includes(held!);
  })!;
  const write = `set local pgquorum.scope = node; insert into pairs (id) values ('${id}') on conflict do nothing`;
  const usual = await cluster.session(portUrl(cluster));
  await usual.query(`begin; ${write}; commit`);
  await usual.query(`begin; ${write}; prepare transaction '${cluster.name}'`);
  using sharded = await Wire.open(portUrl(cluster));
  using prepared = await Wire.open(portUrl(cluster));
  const wires = [sharded, prepared];
  await whileStalled([others[0]!], async () => {
    await sharded.query(`${insert}; ${write}`).upTo(warning);
    await prepared.query(`commit prepared '${cluster.name}'`).upTo(warning);
    await eventually('a commit without shards is answered', () => usual.query(insert));
    expect(wires.flatMap(({ seen }) => seen)).toEqual([]);
  });
  for (const wire of wires) await wire.upTo('ready I');
});
