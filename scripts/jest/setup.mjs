/**
 * Runs once before all tests. The workers of Jest share one Linux session, and gateways and replicators run inside the
 * workers. So this gives that session the CPU share of three sessions (test/harness/priority.ts).
 */
import { raisePriority } from '../../test/harness/priority.ts';

export default function setUp() {
  const priority = raisePriority(process.pid, -5);
  if (priority === null) return;
  process.once('exit', () => priority[Symbol.dispose]());
  for (const signal of ['SIGINT', 'SIGTERM']) process.once(signal, () => process.exit(130));
}
