/**
 * Transfers between a few accounts, in transactions with locking reads. Each attempt also writes an entry with its own
 * id into a ledger. At the end, the balances must match the ledger, and the ledger must match the outcomes that the
 * clients have received.
 */
import { expect } from '@jest/globals';
import type { Transaction } from '../../../libs/client/index.ts';
import { surely, type Layout, type Load, type Workload } from '../run.ts';
import { Transactions, type Level, type Outcome } from './transactions.ts';

interface Transfer {
  readonly from: string;
  readonly to: string;
  readonly amount: number;
}

export interface BankOptions {
  readonly accounts: Layout;
  readonly ledger: Layout;
  readonly level?: Level;
  readonly clients?: number;
  /**
   * Also checks the balances against the ledger in snapshots of each node. A snapshot is consistent only while one node
   * runs all transfers.
   */
  readonly snapshots?: boolean;
}

export const opening = 1000;
export const accountsOfBank = 6;

async function read<T>(transaction: Transaction, collection: string, keys: readonly string[]) {
  const found = new Map<string, T>();
  for (let at = 0; at < keys.length; at += 500)
    for (const { id, metadata } of await transaction.getForUpdate(collection, keys.slice(at, at + 500)))
      found.set(id, metadata as T);
  return found;
}

/** Returns the workload. Its work is counted under the name "transfers in <layout of the accounts> at <level>". */
export const bank =
  ({ level = 'quorum', clients = 2, snapshots = false, ...layouts }: BankOptions): Workload =>
  async (run) => {
    const name = `${layouts.accounts} at ${level}`;
    const accounts = await run.collection(layouts.accounts);
    const ledger = await run.collection(layouts.ledger);
    const ids = Array.from({ length: accountsOfBank }, (_, at) => `account ${at} in ${name}`);
    const { api } = run.client();
    const commit = <T>(what: string, work: (transaction: Transaction) => Promise<T>) =>
      surely(what, () => api.transaction(work, { consistency: level, timeoutMs: 120_000 }));
    const opened = ids.map((id) => ({ id, embedding: null, metadata: { balance: opening } }));
    await commit('the accounts are opened', async (transaction) => {
      await transaction.getForUpdate(accounts, ids);
      await transaction.upsert(accounts, opened);
    });
    const transactions = new Transactions(level);
    const outcomes = new Map<string, Outcome>();

    const transfer: Load['steps'][string] = (client) =>
      transactions.one(client, () => {
        const [from, to] = client.choice.some(ids, 2) as [string, string];
        const id = `transfer ${outcomes.size} in ${name}`;
        const amount = client.choice.between(1, 100);
        outcomes.set(id, 'unknown');
        return {
          run: async (transaction) => {
            const balances = await read<{ balance: number }>(transaction, accounts, [from, to]);
            const add = (account: string, by: number) =>
              transaction.patch(accounts, account, {
                metadata: { balance: balances.get(account)!.balance + by },
              });
            await add(from, -amount);
            await transaction.upsert(ledger, [{ id, embedding: null, metadata: { from, to, amount } }]);
            await add(to, amount);
          },
          ended: (outcome) => void outcomes.set(id, outcome),
        };
      });

    const tornSql = `with entry as (
        select e.* from ${ledger} l, jsonb_to_record(l.metadata) e("from" text, "to" text, amount int))
      select id from ${accounts} where id = any ($1) and (metadata -> 'balance')::int <> ${opening}
        + (select coalesce(sum(amount * (("to" = id)::int - ("from" = id)::int)), 0) from entry)`;
    const snapshot = async (): Promise<boolean> => {
      expect((await run.cluster.everywhere(tornSql, [ids])).flat()).toEqual([]);
      return true;
    };

    return {
      steps: { [`transfers in ${name}`]: transfer, ...(snapshots && { [`snapshots of ${name}`]: snapshot }) },
      pauseMs: snapshots ? 50 : 500,
      clients,
      check: async () => {
        await transactions.settle(api);
        const { balances, entries } = await commit('the books are read', async (transaction) => ({
          balances: await read<{ balance: number }>(transaction, accounts, ids),
          entries: await read<Transfer>(transaction, ledger, [...outcomes.keys()]),
        }));
        const expected = new Map(ids.map((id) => [id, opening]));
        for (const { from, to, amount } of entries.values())
          expected.set(from, expected.get(from)! - amount).set(to, expected.get(to)! + amount);
        const reported = (outcome: Outcome) =>
          [...outcomes].flatMap(([id, actual]) => (actual === outcome ? id : []));
        const conflictsSql = 'select key from pgquorum.conflict where collection = $1 and key = any ($2)';
        expect({
          lost: reported('committed').filter((id) => !entries.has(id)),
          refusedButThere: reported('refused').filter((id) => entries.has(id)),
          balances: ids.map((id) => balances.get(id)?.balance),
          conflicts: (await run.cluster.everywhere(conflictsSql, [accounts, ids])).flat(),
        }).toEqual({ lost: [], refusedButThere: [], balances: [...expected.values()], conflicts: [] });
      },
    };
  };
