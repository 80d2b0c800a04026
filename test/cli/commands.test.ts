/** The commands that work through a gateway, on two nodes and two spare databases. The tests build on each other. */
import { execFile, spawnSync } from 'node:child_process';
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { promisify } from 'node:util';
import { afterAll, beforeAll, expect, test } from '@jest/globals';
import { shellWord } from '#core/platform/errors/actions.ts';
import { freshNodes, type FreshNodes } from '#testing/fresh-nodes.pg.ts';
import { eventually } from '#testing/wait.ts';
import type { Job, PgquorumClient, StartedJob } from '../../libs/client/index.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { cleanEnvironment } from '../harness/processes.ts';
import { jsonOfCli, program, runCli, startCli, type RunOptions, type Running } from './run.ts';

let cluster: Cluster;
/** These databases do not have the schema of pgquorum, like those that a user adds. */
let spare: FreshNodes;
let client: PgquorumClient;
let env: Record<string, string>;

beforeAll(async () => {
  cluster = await startCluster({ count: 2 });
  spare = cluster.outlasting(await freshNodes({ count: 2, bare: true }));
  env = { PGQUORUM_URL: cluster.gateways[0]!.url };
  client = cluster.client();
  await cluster.healthy();
});
afterAll(() => cluster?.[Symbol.asyncDispose]());

/** Each check starts a process, so the checks are rare. */
const rarely = { everyMs: 500 };

/** Runs the command whose arguments are the words of `line`, followed by `more`, which may contain spaces. */
const run = (line: string, ...more: string[]) => runCli([...line.split(' '), ...more], { env });
const start = (line: string, options?: RunOptions) => startCli(line.split(' '), { env, ...options });
const json = <Result>(line: string, ...more: string[]) =>
  jsonOfCli<Result>([...line.split(' '), ...more], { env });
const shows = ({ printed }: Running, pattern: RegExp) =>
  eventually(`it prints ${pattern}`, () => pattern.test(printed.stdout + printed.stderr));

async function text(line: string, ...more: string[]): Promise<string> {
  const ended = await run(line, ...more);
  expect(ended).toMatchObject({ code: 0 });
  return ended.stdout;
}

async function refusesWithoutYes(line: string): Promise<void> {
  expect(await run(line)).toMatchObject({
    code: 2,
    stdout: '',
    stderr: expect.stringContaining('add --yes'),
  });
}

async function withoutReplicator(work: () => Promise<void>): Promise<void> {
  await cluster.replicator.stop();
  try {
    await work();
  } finally {
    await cluster.replicator.start();
  }
}

test('collections are created, changed and shown, and a wrong name gets the right ones', async () => {
  await text('collections create docs --dimension 3 --shards 4 --conflicts vector-clock --index none');
  await text('collections change docs --metadata-index --range-fields year,price');
  await cluster.everywhere('alter table docs add column year int');
  expect(await text('collections')).toMatch(
    /^NAME .*\ndocs +0 .*B +vector\(3\) +cosine +none +4 +all +vector-clock +any\n$/,
  );
  expect(await text('collections show docs')).toMatch(/^metadata index +yes\nrange fields +price, year$/m);
  await text('collections change docs --no-metadata-index');
  expect(await text('collections show docs')).not.toContain('metadata index');
  expect(await run('get dcos a')).toEqual({
    code: 1,
    stdout: '',
    stderr: 'pgquorum: collection dcos does not exist\nThe collections are: docs\n',
  });
});

test('aliases are set, changed and removed, and status names them and what is read-only', async () => {
  await text('aliases set current docs');
  expect(await run('aliases change trial=docs current=other:')).toMatchObject({ code: 1 });
  await text('aliases change trial=docs current=docs:');
  await text('collections change docs --read-only on');
  expect(await text('aliases')).toMatch(/^ALIAS .*\ntrial +docs .*\n$/);
  await eventually(
    'status has both',
    async () => /aliases: trial -> docs\nread-only: docs/.test(await text('status')),
    rarely,
  );
  await text('collections change docs --read-only off');
  await text('aliases remove trial');
  expect(await client.aliases.list()).toEqual([]);
});

test('rows are written, changed, read, found and deleted, and tail prints each change', async () => {
  using tail = start('tail docs --json --limit 4');
  await shows(tail, /waiting for changes/);
  await text('put docs a --embedding [1,0,0] --metadata {"big":12345678901234567891}');
  expect(await cluster.query(1, `select metadata ->> 'big' as big from docs`)).toEqual([
    { big: '12345678901234567891' },
  ]);
  await runCli('put docs b --embedding @-'.split(' '), { env, input: '[1, 1, 0]\n' });
  await text('patch docs b --metadata {"year":2024}');
  expect(await text('search docs --like a -k 2 --recall 0.9')).toMatch(
    /^ID .*\na +1 +0 .*\nb +0.7071 +0.2929 +\{"year":2024\}\n$/,
  );
  expect(await json('search docs --embedding [1,0,0] --filter {"year":2024}')).toMatchObject({
    matches: [{ id: 'b' }],
  });
  await text('delete docs b');
  expect(await run('get docs a b')).toMatchObject({
    code: 1,
    stdout: expect.stringMatching(/^id +a\nembedding +\[1, 0, 0\]\n/),
    stderr: 'warning: vector "b" does not exist\n',
  });
  expect(await text('get docs a --replicas')).toMatch(/^NODE +STATE +VERSION +WRITTEN ON\nn1 +present +\d/);
  const { code, stdout } = await tail.ended;
  const changes = stdout
    .trimEnd()
    .split('\n')
    .map((line) => JSON.parse(line) as { op: string; key: string });
  expect([code, changes.map(({ op, key }) => `${op} ${key}`).toSorted()]).toEqual([
    0,
    ['delete b', 'upsert a', 'upsert b', 'upsert b'],
  ]);
});

test('a terminal gets tables that fit, colors unless NO_COLOR is set, and no control character of a row', async () => {
  const id = 'x\u001B]0;title\u0007\u009B2J';
  await client.vectors.upsert('docs', [
    { id, embedding: [0, 0, 1], metadata: { note: '\u009B'.repeat(99) } },
  ]);
  const line = 'search docs --embedding [0,0,1]';
  const { stdout } = await start(line, { columns: 70, env: { ...env, NO_COLOR: '1' } }).ended;
  expect(stdout).toContain('x\\u001b]0;title\\u0007\\u009b2J');
  expect(stdout.replaceAll('\r\n', '')).not.toMatch(/\p{Cc}/u);
  expect(Math.max(...stdout.split('\r\n').map((outputLine) => outputLine.length))).toBe(70);
  expect((await start(line, { columns: 70 }).ended).stdout).toContain('\u001B[2mID');
});

test('a command that destroys asks on a terminal, and needs --yes without one', async () => {
  await client.collections.put('doomed', { dimension: 3 });
  await refusesWithoutYes('collections drop doomed');
  for (const [answer, code, left] of [
    ['n\n', 2, 2],
    ['\u0003', 2, 2],
    ['y\n', 0, 1],
  ] as const) {
    using asking = start('collections drop doomed', { columns: 80 });
    await shows(asking, /drops doomed with its 0 rows[^]*\[y\/N\]/);
    asking.child.stdin.write(answer);
    expect([(await asking.ended).code, (await client.collections.list()).length]).toEqual([code, left]);
  }
});

test('a job goes on after --no-wait and --timeout, shows a bar on a terminal, and Ctrl-C cancels it', async () => {
  let id = '';
  await withoutReplicator(async () => {
    id = (await text('sync n2 --no-wait')).trim();
    expect(await run(`jobs wait ${id} --timeout 300ms`)).toMatchObject({
      code: 3,
      stderr: expect.stringContaining(`pgquorum jobs wait ${id}`),
    });
    const { job } = await json<StartedJob>('verify --no-wait');
    await text(`jobs cancel ${job.id}`);
    using waiting = start('verify', { columns: 80 });
    await shows(waiting, /verify .*░.* waiting/);
    waiting.child.stdin.write('\u0003');
    await shows(waiting, /cancelling job/);
  });
  expect(await json<Job>(`jobs wait ${id}`)).toMatchObject({ state: 'done', result: { from: ['n1'] } });
  expect(await text(`jobs show ${id}`)).toMatch(/^state +done$/m);
  await eventually(
    'both are cancelled',
    async () => (await text('jobs --state cancelled')).match(/ verify /g)?.length === 2,
    rarely,
  );
});

test('conflicts are listed, compared, restored and resolved, and events tell of them', async () => {
  using events = start('events --type conflict --limit 1');
  await shows(events, /waiting for events/);
  await withoutReplicator(async () => {
    for (const at of [0, 1])
      await cluster.query(
        at,
        `insert into docs select 'c' || n, '[1,2,3]', $1 from generate_series(1, 4) n`,
        [{ at }],
      );
  });
  const open = async () => (await client.conflicts.list({ state: 'open' })).items;
  const idOf = async (key: string) => (await open()).find((conflict) => conflict.key === key)!.id;
  await eventually('all conflicts are found', async () => (await open()).length === 4);
  await cluster.healthy();
  expect((await events.ended).stdout).toMatch(/^\S+ +n\d +conflict .*docs/);
  expect(await text('conflicts --key c1 --since 1h')).toMatch(
    /^ID .*\n\S+ +docs +c1 +insert-insert +open +n1 /,
  );
  expect(await text(`conflicts show ${await idOf('c1')}`)).toMatch(
    /^ {2}embedding .*\n(.*\n)*\* metadata.at +0 +1$/m,
  );
  await text(`conflicts restore ${await idOf('c1')}`);
  await text(`conflicts resolve ${await idOf('c2')} --metadata {"at":2}`);
  await refusesWithoutYes('conflicts resolve --collection docs');
  expect(await text('conflicts restore --collection docs --key c3 --yes')).toBe('restored 1 conflict\n');
  expect(await text('conflicts resolve --collection docs --key c4 --yes')).toBe('resolved 1 conflict\n');
  await eventually('both nodes have the decided rows', async () => {
    const sql = `select string_agg(metadata ->> 'at', '' order by id) as all from docs where id like 'c_'`;
    const rows = await Promise.all([0, 1].map((at) => cluster.query<{ all: string }>(at, sql)));
    return rows.every(([row]) => row!.all === '0201');
  });
});

test('status names dead letters, with or without a gateway, and they are replayed or discarded', async () => {
  await cluster.query(1, `alter table docs add constraint small check (year < 3000)`);
  await cluster.query(0, `insert into docs (id, year) values ('d1', 3001), ('d2', 3002)`);
  const letters = await eventually('both rows are refused', async () => {
    const { items } = await client.deadLetters.list();
    return items.length === 2 && items.toSorted((a, b) => a.key.localeCompare(b.key));
  });
  await eventually(
    'health has them',
    async () => (await client.cluster.health()).problems[0]?.code === 'dead_letters',
  );
  const databases = cluster.env();
  for (const settings of [env, databases, { ...databases, PGQUORUM_URL: 'http://127.0.0.1:2' }])
    // Retry, because on a busy machine the status may also report lag for a moment.
    await eventually(
      'status has the command',
      async () => {
        const { code, stdout } = await runCli(['status'], { env: settings });
        return code === 1 && /^degraded: [^]*\n {2}run: +pgquorum dead-letters /.test(stdout);
      },
      rarely,
    );
  expect(await text('dead-letters --key d1')).toMatch(/n1 to n2 +docs +d1 .*small/);
  expect(await text(`dead-letters show ${letters[0]!.id}`)).toContain('23514');
  await cluster.query(1, 'alter table docs drop constraint small');
  expect(await text(`dead-letters replay ${letters[0]!.id}`)).toBe('d1 of docs is written on n2\n');
  await refusesWithoutYes(`dead-letters discard ${letters[1]!.id}`);
  await text(`dead-letters discard ${letters[1]!.id} --yes`);
});

test('verify fails while nodes differ, and names the repair', async () => {
  const [{ enable }] = (await cluster.query<{ enable: string }>(
    1,
    `select string_agg(format('alter table docs enable %s trigger %I',
       case tgenabled when 'A' then 'always' else '' end, tgname), ';') as enable
       from pg_trigger where tgrelid = 'docs'::regclass and tgenabled in ('A', 'O')`,
  )) as [{ enable: string }];
  // Anti-entropy may already have repaired the discarded row. So change a row but not its version. Only a deep
  // verification finds that difference.
  await cluster.asSuper(
    1,
    `alter table docs disable trigger user; update docs set year = 1 where id = 'a'; ${enable}`,
  );
  expect(await run('verify docs --deep')).toMatchObject({
    code: 1,
    stdout: expect.stringMatching(/^docs +a +row +found /m),
    stderr: expect.stringContaining('pgquorum verify docs --deep --repair merge'),
  });
  await refusesWithoutYes('verify docs --repair prefer:n1');
  await text('verify docs --repair prefer:n1 --yes');
  expect(await text('verify --deep')).toMatch(/^no differences/);
  await eventually(
    'status succeeds',
    async () => /^healthy: 2 of 2 nodes are alive\nlag .*; n1, n2 alive\n$/.test(await text('status')),
    rarely,
  );
});

test('a table with rows on two nodes is attached after a preview, and detached', async () => {
  for (const at of [0, 1])
    await cluster.query(
      at,
      `create table papers (id text primary key, v vector(3), n int);
       insert into papers values ('p', '[1,0,0]', ${at})`,
    );
  expect(await text('attach papers --dry-run')).toContain('Keys on several nodes: 1, of which 1 differ');
  expect(await run('attach public.papers')).toMatchObject({
    code: 1,
    stderr: expect.stringContaining('--merge all'),
  });
  await refusesWithoutYes('attach papers --merge only:n1');
  expect(await text('attach papers --as old --merge all')).toMatch(
    /^public.papers is the collection old now/,
  );
  await text('collections change old --index async');
  expect(await text('collections show old')).toMatch(
    /^quantization +each node chooses$.*^n2 +no codes yet /ms,
  );
  expect(await run('detach old --losers public.lost')).toMatchObject({
    code: 2,
    stderr: expect.stringMatching(/removes the vector index async of old.*create\s+index.*hnsw/s),
  });
  await text('collections change old --index none');
  await text('detach old --losers public.lost');
  expect(await cluster.query(0, 'select count(*)::int from lost')).toEqual([{ count: 1 }]);
});

test('a refused attach prints every reason, with options and statements that work', async () => {
  for (const at of [0, 1])
    await cluster.query(at, 'create table users (id bigserial primary key, email text unique)');
  const [preview, { code, stderr }] = await Promise.all([run('attach users --dry-run'), run('attach users')]);
  expect([code, preview.stderr]).toEqual([1, stderr]);
  expect(stderr).toMatch(/^ {2}on n1, n2: drop the constraint, or add --allow-unique-constraints;/m);
  const statements = [
    ...stderr.matchAll(/^ {2}on n(\d): (alter sequence .*?) \(.* add --allow-sequences /gm),
  ];
  expect(statements.map(([, node]) => node)).toEqual(['1', '2']);
  for (const [, node, statement] of statements) await cluster.query(Number(node) - 1, statement!);
  await text('attach users --allow-unique-constraints');
  expect(await text('collections show users')).toMatch(/^vectors +no vectors$/m);
  await withoutReplicator(async () => {
    await cluster.query(0, `insert into users (email) values ('a')`);
    expect((await run('detach users --wait 100ms')).stderr).toContain('; or add --force, which');
  });
  await cluster.healthy();
  await text('detach users');
});

test('bench measures, shows the time left, and removes its collection also after Ctrl-C', async () => {
  const { items } = await json<{ items: { p50Ms: number; maxMs: number; perSecond: number }[] }>(
    'bench --rows 30 --batch 20 --requests 5 --dimension 4',
  );
  expect(items).toMatchObject([{ requests: 2 }, { requests: 5 }, { requests: 5 }, { name: 'search' }]);
  expect(items.filter(({ p50Ms, maxMs }) => !(p50Ms > 0 && p50Ms <= maxMs))).toEqual([]);
  using long = start('bench --rows 9000000 --batch 1 --dimension 4', { columns: 120 });
  await shows(long, /write batches .*░.* requests\/s, .* left/);
  long.child.stdin.write('\u0003');
  expect((await long.ended).code).toBe(1);
  expect((await client.collections.list()).map(({ name }) => name)).toEqual(['docs']);
});

const shells = ['bash', 'zsh', 'fish'].filter((shell) => spawnSync(shell, ['-c', 'true']).status === 0);

for (const [shell, flags, setup] of [
  ['bash', '--norc', 'eval "$(pgquorum completion bash)"'],
  ['zsh', '-f', 'autoload compinit; compinit -uD; source <(pgquorum completion zsh)'],
  ['fish', '--no-config', 'pgquorum completion fish | source'],
] as const) {
  const available = shells.includes(shell) && process.platform === 'linux';
  (available ? test : test.skip)(`${shell} completes commands, options, names and files`, async () => {
    const { folder } = cluster;
    const stub = `[ "$1" = --json ] && { echo "got:$*"; exit; }; exec ${program.map(shellWord).join(' ')} "$@"`;
    writeFileSync(join(folder, 'pgquorum'), `#!/bin/sh\n${stub}\n`, { mode: 0o755 });
    writeFileSync(join(folder, 'vectors.csv'), '');
    const settings = { ...env, PATH: `${folder}:${process.env['PATH']}`, HOME: folder, TERM: 'xterm' };
    const options = { cwd: folder, env: cleanEnvironment(settings) };
    const lines = [
      'coll\tsh\tdo\t',
      'move docs 1 --fr\tn2\t',
      'rebalance --by by\t',
      'put docs a --embedding vec\t',
    ];
    const typed = [setup, ...lines.map((line) => `pgquorum --json ${line}`), 'exit', ''].join('\n');
    const running = promisify(execFile)('script', ['-qec', `${shell} ${flags} -i`, '/dev/null'], options);
    running.child.stdin!.write(typed);
    expect((await running).stdout.match(/(?<=got:--json ).*/g)).toEqual([
      'collections show docs',
      'move docs 1 --from n2',
      'rebalance --by bytes',
      'put docs a --embedding vectors.csv',
    ]);
  });
}

test('the throttle, the mode of rebalancing and the leader are shown and changed', async () => {
  expect(await json('throttle 1.5MB --total 2GB')).toMatchObject({
    bytesPerSecond: 1.5e6,
    totalBytesPerSecond: 2e9,
  });
  await text('throttle --off');
  expect(await text('throttle')).toMatch(/^each edge +no limit\ninto one node +no limit\n$/);
  expect(await text('rebalance --mode load')).toBe('the mode is load\n');
  await text('rebalance --mode off');
  expect(await text('rebalance --mode show')).toBe('the mode is off\n');
  expect(await text('replicas')).toMatch(/^n1 +n2 +\w+ /m);
  await text('leader wait --timeout 5m');
  const other = (await json<{ leader: string }>('leader')).leader === 'n1' ? 'n2' : 'n1';
  await eventually('it leads', async () =>
    (await text(`leader transfer ${other}`)).startsWith(`${other} is the leader`),
  );
  expect(await text('leader history --limit 1000')).toContain('create collection docs');
  await refusesWithoutYes('resume');
  expect(await text('resume --yes')).toBe('no voter was waiting\n');
});

test('a node is added with its URL from standard input, and gets a vote and shards', async () => {
  await text('collections create parts --dimension 3 --shards 4 --replication-factor 1 --index none');
  const { url } = spare.nodes[0]!;
  const added = await runCli('nodes add n3 @- --learner --zone z3'.split(' '), { env, input: url });
  expect(added).toMatchObject({ code: 0, stdout: 'n3 has joined the cluster\n' });
  expect(await text('nodes promote n3')).toBe('n3 is a voter\n');
  expect(await text('rebalance --dry-run')).toMatch(/^move +parts +\d +n\d +n3 /m);
  expect(await text('rebalance')).toMatch(/^moved [12] shard/);
  const { shard, primary } = await json<{ shard: number; primary: string }>('shards parts --of a');
  const to = primary === 'n1' ? 'n2' : 'n1';
  await text(`move parts ${shard} --from ${primary} --to ${to}`);
  await eventually('the gateway knows it', async () =>
    new RegExp(`^ +${shard} +active +${to} `, 'm').test(await text('shards parts')),
  );
  expect(await text('shards')).toMatch(/^COLLECTION +SHARDS +MOVING +n1 +n2 +n3\ndocs +4 +0 +4 +4 +4\n/);
  expect(await text('shards --hot')).toBe('no shard is hot\n');
  expect(await text('jobs --json')).not.toContain(new URL(url).password);
});

test('leases are listed, transferred and released through the gateway', async () => {
  const options = { ttlMs: 60_000 };
  const first = await client.leases.acquire('report', { holder: 'first', ...options });
  const second = client.leases.acquire('report', { holder: 'second', ...options });
  await eventually('one waits', async () => /report +first .* second/.test(await text('leases')));
  await text('lease transfer report --to second --yes');
  await refusesWithoutYes('lease release report');
  expect(await text('lease release report --yes')).toMatch(/^second no longer holds/);
  for (const lease of [first, await second]) if (lease.kind === 'granted') await lease[Symbol.asyncDispose]();
});

test('the writers of a leased collection are transferred', async () => {
  await text(
    'collections create orders --dimension 3 --shards 2 --writes leased --replication-factor 3 --index none',
  );
  await text('writers orders transfer --to n2');
  expect(await text('writers orders')).toMatch(/^SHARD .*\n +0 +n2 .*\n +1 +n2 /);
  await client.collections.drop('orders');
});

test('the writer is moved, and gets an order', async () => {
  expect(await text('writer move n2')).toMatch(/^n2 is the writer since \S+\n$/);
  await text('writer order n3 n1');
  expect(await text('writer')).toMatch(/^n2 is the writer .*\npreferred after a failure: n3, n1\n$/);
});

test('a witness is added, and it and a learner are removed', async () => {
  await text('nodes add w --witness', spare.nodes[1]!.url);
  expect(await text('nodes demote n3')).toBe('n3 is a learner\n');
  await eventually('the list has both', async () =>
    /^n3 +z3 +\w+ +learner [^]*^w .* (witness|leader) /m.test(await text('nodes')),
  );
  await eventually('the status names it', async () => /^witnesses: w$/m.test(await text('status')));
  await refusesWithoutYes('nodes remove n3');
  await text('nodes remove w --yes');
  await text('nodes remove n3 --yes');
  await eventually('two are left', async () => (await client.cluster.nodes()).length === 2);
});
