import type { LeaseInfo } from '../../../../libs/client/index.ts';
import type { Cli } from '#host/cli/cli.ts';
import { command, group } from '#host/cli/command.ts';
import { CommandError, usageError } from '#host/cli/exit.ts';
import { flag, integer, required, text } from '#host/cli/options.ts';

export const leases = command({
  use: 'leases',
  about: 'List the leases that are held',
  details:
    'The leases of pgquorum itself are left out. --prefix pgquorum: lists those, such as the leases of shards and of ' +
    'transactions.',
  options: { prefix: text('text', 'Only resources whose name begins like this') },
  examples: ['pgquorum leases', 'pgquorum leases --prefix reports/'],
  run: async ({ prefix }, cli) => {
    const items: LeaseInfo[] = cli.hasDatabases
      ? await (await import('../direct/leases.ts')).listLeases(prefix, cli)
      : [];
    if (!cli.hasDatabases)
      for await (const leaseInfo of cli.client.leases.all({ prefix })) items.push(leaseInfo);
    const table = cli.table(
      items,
      {
        RESOURCE: (leaseInfo) => leaseInfo.resource,
        HOLDER: (leaseInfo) => leaseInfo.holder,
        EPOCH: (leaseInfo) => leaseInfo.epoch,
        SINCE: (leaseInfo) => leaseInfo.since,
        WAITING: (leaseInfo) => leaseInfo.waiting.join(', '),
      },
      prefix?.startsWith('pgquorum:')
        ? 'no lease is held'
        : "no lease is held; --prefix pgquorum: lists pgquorum's own",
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
  run: async ({ noWait, waitMs, ...args }, cli) => {
    if (noWait && waitMs !== undefined) throw usageError('--wait-ms and --no-wait exclude each other');
    const { runWithLease } = await import('../direct/leases.ts');
    return runWithLease({ ...args, waitMs: noWait ? 0 : (waitMs ?? Infinity) }, cli);
  },
});

async function heldLease(resource: string, cli: Cli): Promise<LeaseInfo> {
  const held = await cli.client.leases.get(resource);
  if (held !== null) return held;
  throw new CommandError('lease_lost', `nobody holds the lease of ${resource}`, {
    hint: 'pgquorum leases lists all.',
  });
}

const changedHands = (resource: string): CommandError =>
  new CommandError('lease_lost', `the lease of ${resource} has ended or changed hands meanwhile`);

const release = command({
  use: 'release <resource>',
  about: 'End a lease, whoever holds it',
  destroys: true,
  examples: ['pgquorum lease release nightly-report'],
  run: async ({ resource }, cli) => {
    const { holder, epoch } = await heldLease(resource, cli);
    await cli.confirm(`This takes the lease of ${resource} from ${holder}, whose writes are then refused.`);
    const outcome = await cli.client.leases.release(resource, epoch);
    if (outcome.kind === 'lost') throw changedHands(resource);
    cli.print(outcome, `${holder} no longer holds the lease of ${resource}`);
  },
});

const transfer = command({
  use: 'transfer <resource>',
  about: 'Give a lease to a holder that is waiting for it',
  options: { to: required(text('holder', 'The new holder')) },
  destroys: true,
  examples: ['pgquorum lease transfer nightly-report --to worker-eu'],
  run: async ({ resource, to }, cli) => {
    const { holder, epoch } = await heldLease(resource, cli);
    await cli.confirm(`This takes the lease of ${resource} from ${holder}, whose writes are then refused.`);
    const outcome = await cli.client.leases.transfer(resource, epoch, to);
    if (outcome.kind === 'lost') throw changedHands(resource);
    cli.print(outcome, `${to} holds the lease of ${resource}`);
  },
});

export const lease = group('lease', 'Run a command under a lease, or release or transfer one', [
  run,
  release,
  transfer,
]);
