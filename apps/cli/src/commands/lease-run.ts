/**
 * Runs a command while this process holds a lease. The exit code is that of the command. It is 3 if the lease was not
 * granted in time, and 1 if it was lost. Standard output belongs to the command, so all messages go to standard error.
 */
import { parseArgs } from 'node:util';
import { checkHolder, checkResource, ttlMsRange } from '#core/cluster/topology/lease-names.ts';
import type { PgquorumError } from '#core/platform/errors/error.ts';
import { integerParameter, invalid } from '#core/platform/requests/fields.ts';
import { readArguments, type RunCommand } from '../command.ts';
import { runGuarded } from '../guarded-command.ts';
import { openLeaseStore } from '../cluster.ts';
import { environmentWith } from '../settings.ts';

const options = {
  holder: { type: 'string' },
  'ttl-ms': { type: 'string' },
  'wait-ms': { type: 'string' },
  'no-wait': { type: 'boolean' },
  json: { type: 'boolean' },
} as const;

function parse(args: readonly string[]) {
  const end = args.indexOf('--');
  if (end < 0 || end === args.length - 1) throw invalid('the command must follow --');
  const { values, positionals } = parseArgs({ args: args.slice(0, end), options, allowPositionals: true });
  const { holder, 'ttl-ms': ttl, 'wait-ms': wait, 'no-wait': noWait = false, json = false } = values;
  const [verb, resource, ...more] = positionals;
  if (verb !== 'run' || resource === undefined || more.length > 0)
    throw invalid('it takes run and one resource');
  checkResource(resource);
  if (holder !== undefined) checkHolder(holder, '--holder');
  if (noWait && wait !== undefined) throw invalid('--wait-ms and --no-wait exclude each other');
  const waitMs =
    wait === undefined ? Infinity : integerParameter('--wait-ms', wait, { min: 0, max: 2 ** 31 - 1 });
  const ttlMs = ttl === undefined ? undefined : integerParameter('--ttl-ms', ttl, ttlMsRange);
  return { resource, holder, ttlMs, waitMs: noWait ? 0 : waitMs, json, command: args.slice(end + 1) };
}

export const leaseRun: RunCommand = async (args) => {
  const given = readArguments('lease', () => parse(args));
  if (given === null) return 2;
  const { resource, holder, ttlMs, waitMs, json, command } = given;
  const print = (text: string, outcome: object): void =>
    void process.stderr.write(json ? `${JSON.stringify(outcome)}\n` : `pgquorum: ${text}\n`);
  await using store = await openLeaseStore(ttlMs);
  const outcome = await store.acquire(resource, { holder, waitMs });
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
  const code = lease.isHeld ? await runGuarded(command, { env, permit: lease }) : null;
  if (lease.isHeld && code !== null) return code;
  const detail = (lease.signal.reason as PgquorumError | undefined)?.detail ?? 'it was not renewed in time';
  print(`lost the lease of ${resource}, and ended the command: ${detail}`, {
    kind: 'lost',
    resource,
    detail,
  });
  return 1;
};
