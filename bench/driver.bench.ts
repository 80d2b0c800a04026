/**
 * Measures what each use of the driver's private parts saves (postgres/driver/). The same transactions run with all of
 * them, and with the public way in place of one. The variants alternate. Reports the processor time of this process,
 * which can be compared even on a busy machine, and how often the server answers.
 *
 *     npx node dist/bench/driver.bench.js
 */
import type pg from 'pg';
import { arrayOf } from '#core/postgres/binary-array.ts';
import { runBulk } from '#core/postgres/bulk-statement.pg.ts';
import { clientConfig, closeClient, connect } from '#core/postgres/connect.pg.ts';
import { DialedClient } from '#core/postgres/driver/dialed-client.pg.ts';
import { inOneAnswer } from '#core/postgres/driver/pipeline.pg.ts';
import { runPrepared, type Prepared } from '#core/postgres/driver/statements.pg.ts';
import { SendBuffer } from '#core/postgres/send-buffer.ts';
import { finish, median, rounds, show, title, whole } from './setup/figures.ts';
import { addresses, startBenchServers } from './setup/servers.ts';

await using servers = await startBenchServers(1);
const node = addresses(servers.nodes)[0]!;
const connection = { application: 'bench driver', pipeline: true };
const grouped = await connect(node, connection);
const ungrouped = new DialedClient(clientConfig(node, connection));
await ungrouped.connect();
let answers = 0;
for (const client of [grouped, ungrouped])
  client.connection.on(
    'message',
    ({ name }: { name: string }) => (answers += name === 'readyForQuery' ? 1 : 0),
  );

const vector = Buffer.alloc(768 * 4, 1);
/** As many statements as a small write has. The server's work does not count here, so they do nothing. */
const small: readonly Prepared[] = Array.from({ length: 6 }, (_, at) => ({
  name: `small ${at}`,
  text: 'select $1::text as key, length($2::bytea) as bytes',
  values: ['a key', at === 0 ? vector : null],
}));
const sendSmall = (client: pg.Client, run: (statement: Prepared) => Promise<unknown>) =>
  inOneAnswer(client, () => Promise.all(small.map(run)));

const bytea = 17;
const batch = { name: 'batch', text: 'select cardinality($1::bytea[])' };
const values = Array.from({ length: 500 }, () => vector);
const buffer = new SendBuffer();

type Run = () => Promise<unknown>;

async function measure(run: Run, times: number): Promise<{ us: number; answers: number }> {
  answers = 0;
  const before = process.cpuUsage();
  for (let done = 0; done < times; done += 1) await run();
  const { user, system } = process.cpuUsage(before);
  return { us: (user + system) / times, answers: answers / times };
}

async function compare(name: string, times: number, ours: Run, theirs: Run): Promise<void> {
  const pairs = [];
  // The first two pairs warm up.
  for (let pair = -2; pair < 4 * rounds; pair += 1) {
    const found = { ours: await measure(ours, times), theirs: await measure(theirs, times) };
    if (pair >= 0) pairs.push(found);
  }
  const ratio = median(pairs.map(({ ours, theirs }) => theirs.us / ours.us));
  const [first] = pairs;
  show({
    name,
    value: `${whole(median(pairs.map(({ theirs }) => theirs.us)))} us, answers: ${first!.theirs.answers}`,
    ratio,
    against: `ours, answers: ${first!.ours.answers}`,
    limit: { atLeast: 0.85 },
    // A private part that saves nothing must be replaced by the public way.
    goal: { atLeast: 1 },
  });
}

title('processor time of the public ways of pg');
const oursSmall: Run = () => sendSmall(grouped, (statement) => runPrepared(grouped, statement));
await compare('a Sync for each statement', 500, oursSmall, () =>
  sendSmall(ungrouped, (statement) => runPrepared(ungrouped, statement)),
);
await compare('named statements', 500, oursSmall, () =>
  sendSmall(grouped, (statement) => grouped.query({ ...statement })),
);
await compare(
  'a batch as a parameter',
  30,
  () => runBulk(grouped, { ...batch, columns: [{ elementOid: bytea, values }], buffer }),
  () => runPrepared(grouped, { ...batch, values: [arrayOf(bytea, values)] }),
);
await Promise.all([grouped, ungrouped].map(closeClient));
finish();
