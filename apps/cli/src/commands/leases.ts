import { parseArgs } from 'node:util';
import type { LeaseInfo } from '#core/cluster/topology/lease-names.ts';
import { readArguments, type RunCommand } from '../command.ts';
import { openLeaseStore } from '../cluster.ts';
import { tableText } from '../text.ts';

const options = { prefix: { type: 'string' }, json: { type: 'boolean' } } as const;
const limit = 1000;

export const leases: RunCommand = async (args) => {
  const given = readArguments('leases', () => parseArgs({ args: [...args], options }).values);
  if (given === null) return 2;
  await using store = await openLeaseStore();
  const items: LeaseInfo[] = [];
  for (let isFull = true; isFull;) {
    const page = await store.list({ prefix: given.prefix, after: items.at(-1)?.resource, limit });
    items.push(...page);
    isFull = page.length === limit;
  }
  process.stdout.write(given.json === true ? `${JSON.stringify({ items })}\n` : asText(items));
  return 0;
};

function asText(items: readonly LeaseInfo[]): string {
  if (items.length === 0) return 'no lease is held\n';
  const rows = [
    ['RESOURCE', 'HOLDER', 'EPOCH', 'SINCE', 'WAITING'],
    ...items.map(({ resource, holder, epoch, since, waiting }) => [
      resource,
      holder,
      epoch,
      since,
      waiting.join(', '),
    ]),
  ];
  return tableText(rows);
}
