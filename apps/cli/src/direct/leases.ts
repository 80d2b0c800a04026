/**
 * The lease commands that connect to the databases directly. They need no API key, and a lease ends when the process
 * that holds it ends.
 */
import { checkHolder, checkResource, ttlMsRange, type LeaseInfo } from '#core/topology/index.ts';
import type { PgquorumError } from '#core/platform/errors/error.ts';
import { integerParameter } from '#core/platform/requests/fields.ts';
import type { Cli } from '#host/cli/cli.ts';
import { usageError } from '#host/cli/exit.ts';
import { failureOf } from '#host/cli/failure.ts';
import { environmentWith, runGuarded } from '#host/cli/guarded-command.ts';
import { jsonLine, oneLine } from '#host/cli/text.ts';
import { PostgresLeaseNetwork, processHolder } from '#core/leases/index.pg.ts';
import { LeaseStore } from '#core/leases/index.ts';
import { writableNodesOf } from '#host/cli/databases.ts';
import { readSettings } from '../settings.ts';

const limit = 1000;

export async function listLeases(prefix: string | undefined, cli: Cli): Promise<LeaseInfo[]> {
  using _ = cli.waitingInTerminal('the databases');
  await using store = await openLeaseStore();
  const items: LeaseInfo[] = [];
  for (let isFull = true; isFull;) {
    const page = await store.list({ prefix, after: items.at(-1)?.resource, limit });
    items.push(...page);
    isFull = page.length === limit;
  }
  return items;
}

interface Given {
  readonly resource: string;
  readonly command: readonly string[];
  readonly holder: string | undefined;
  readonly ttlMs: number | undefined;
  readonly waitMs: number;
}

/**
 * Runs the user's command while holding a lease. Our messages go to standard error; standard output is the command's.
 */
export async function runWithLease(
  { resource, holder, ttlMs, waitMs, command }: Given,
  cli: Cli,
): Promise<number> {
  try {
    checkResource(resource);
    if (holder !== undefined) checkHolder(holder, '--holder');
    if (ttlMs !== undefined) integerParameter('--ttl-ms', String(ttlMs), ttlMsRange);
  } catch (cause) {
    throw usageError(failureOf(cause).detail);
  }
  const print = (text: string, outcome: object): void =>
    void process.stderr.write(cli.options.json ? jsonLine(outcome) : `pgquorum: ${oneLine(text)}\n`);
  using wait = cli.waitingInTerminal('the databases');
  await using store = await openLeaseStore(ttlMs);
  wait?.begin(`the lease of ${resource}`);
  const outcome = await store.acquire(resource, { holder, waitMs });
  wait?.end();
  if (outcome.kind === 'held') {
    print(`${outcome.by.holder} holds the lease of ${resource} since ${outcome.by.since}`, outcome);
    return 3;
  }
  await using lease = outcome.lease;
  const env = environmentWith({
    LEASE_RESOURCE: resource,
    LEASE_EPOCH: lease.epoch,
    LEASE_HOLDER: lease.holder,
  });
  const code = lease.isHeld ? await runGuarded(command, { env, limit: lease }) : null;
  if (lease.isHeld && code !== null) return code;
  const detail = (lease.signal.reason as PgquorumError | undefined)?.detail ?? 'it was not renewed in time';
  print(`lost the lease of ${resource}, and ended the command: ${detail}`, {
    kind: 'lost',
    resource,
    detail,
  });
  return 1;
}

/**
 * Opens a lease store that connects to the databases directly, without a gateway. It needs no API key, and its leases
 * end when this process ends.
 */
export async function openLeaseStore(ttlMs?: number): Promise<LeaseStore> {
  const settings = readSettings();
  const network = new PostgresLeaseNetwork(settings.cluster, await writableNodesOf(settings));
  return new LeaseStore(network, { holder: processHolder(), ttlMs });
}
