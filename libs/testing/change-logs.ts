/** Chooses the change logs with which a test runs. */
import { kafkaAvailable } from './kafka-jars.ts';
import { isLong } from './variables.ts';

export type LogName = 'wal' | 'kafka';

const all: readonly LogName[] = ['wal', 'kafka'];

/**
 * Returns all change logs in the long form of the tests, and otherwise those in `short`. Most of what happens in a
 * database does not depend on the change log, and running each expensive test with both would take too long. If Kafka
 * is not available on this machine, this prints the reason and returns only the WAL.
 */
export async function changeLogs(short: readonly LogName[] = all): Promise<readonly LogName[]> {
  const wanted = isLong ? all : short;
  if (!wanted.includes('kafka')) return wanted;
  const kafka = await kafkaAvailable();
  if (kafka.kind === 'available') return wanted;
  process.stderr.write(`skipped: through Kafka (${kafka.reason})\n`);
  return ['wal'];
}
