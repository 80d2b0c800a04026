import { command, group, usageError } from '../command.ts';
import { flag, integer, text } from '../options.ts';

export const leases = command({
  use: 'leases',
  about: 'List the leases that are held',
  options: { prefix: text('text', 'Only resources whose name begins like this') },
  examples: ['pgquorum leases', 'pgquorum leases --prefix reports/'],
  run: async ({ prefix }, cli) => {
    const items = await (await import('../direct/leases.ts')).listLeases(prefix);
    const table = cli.table(
      items,
      {
        RESOURCE: (one) => one.resource,
        HOLDER: (one) => one.holder,
        EPOCH: (one) => one.epoch,
        SINCE: (one) => one.since,
        WAITING: (one) => one.waiting.join(', '),
      },
      'no lease is held',
    );
    cli.print({ items }, table);
  },
});

const run = command({
  use: 'run <resource> <command...>',
  about: 'Run a command while holding a lease, and end it if the lease is lost',
  details:
    'Write -- before the command. It gets LEASE_RESOURCE, LEASE_EPOCH and LEASE_HOLDER. The exit code is that of ' +
    'the command, or 3 if the lease was not granted in time, or 1 if it was lost. This needs the databases, and no ' +
    'gateway.',
  options: {
    holder: text('name', 'The name that others see (default: host and process)'),
    ttlMs: integer('How long the lease lasts without a renewal'),
    waitMs: integer('How long to wait for the lease (default: no limit)', 0, 2 ** 31 - 1),
    noWait: flag('Do not wait if somebody holds the lease'),
  },
  examples: ['pgquorum lease run nightly-report --no-wait -- ./report.sh'],
  run: async ({ noWait, waitMs, ...given }, cli) => {
    if (noWait && waitMs !== undefined) throw usageError('--wait-ms and --no-wait exclude each other');
    const { runWithLease } = await import('../direct/leases.ts');
    return runWithLease({ ...given, waitMs: noWait ? 0 : (waitMs ?? Infinity) }, cli);
  },
});

export const lease = group('lease', 'Run a command under a lease, or release or transfer one', [run]);
