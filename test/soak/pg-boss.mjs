/**
 * An application with a queue of pg-boss. It prints a line for each commit that it has seen.
 * Usage: pg-boss.mjs <folder in which pg-boss is installed> create|send|work
 */
import { createRequire } from 'node:module';
import { setTimeout as sleep } from 'node:timers/promises';

const [folder, role] = process.argv.slice(2);
const { PgBoss } = createRequire(`${folder}/`)('pg-boss');
const report = ({ message }) => process.stderr.write(`${message}\n`);

const boss = await new PgBoss(process.env.DATABASE_URL).on('error', report).start();
if (role === 'create') {
  // A job is repeated if its worker has not learned that it got the job, or could not report its end.
  await boss.createQueue('mail', { expireInSeconds: 30, retryLimit: 10 });
  await boss.stop();
} else if (role === 'work') {
  const options = { localConcurrency: 2, batchSize: 5, includeMetadata: true, pollingIntervalSeconds: 0.5 };
  await boss.work('mail', options, async (jobs) => {
    for (const { id, retryCount } of jobs) process.stdout.write(`${id} ${retryCount}\n`);
  });
} else
  for (; ; await sleep(200))
    await boss.send('mail', {}).then((id) => process.stdout.write(`${id}\n`), report);
