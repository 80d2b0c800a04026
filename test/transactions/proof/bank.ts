/**
 * Transfers between accounts. Each attempt also writes an entry with its own id into a ledger, which is a second
 * collection. So each balance follows from the ledger, and the ledger from what the clients were told.
 */
import { expect } from '@jest/globals';
import { query } from '#testing/query.pg.ts';
import type { TestNode } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import type { Transaction } from '../../../libs/client/index.ts';
import { below, ChangeOfMind, Load, type Attempt, type Level, type Outcome, type Stage } from './load.ts';
import type { Layout } from './scene.ts';

interface Transfer {
  readonly from: string;
  readonly to: string;
  readonly amount: number;
}

const ids = Array.from({ length: 16 }, (_, at) => `a${at}`);
const opening = 1000;
const embedding = [1, 2, 3];
const idsAtOnce = 500;

export class Bank extends Load {
  accounts!: string;
  ledger!: string;
  readonly #transfers = new Map<string, Transfer>();
  readonly #outcomes = new Map<string, Outcome>();

  static async open(scene: Stage, layout: Layout, level: Level): Promise<Bank> {
    const bank = new Bank(scene, level);
    bank.accounts = await scene.create('accounts', layout);
    bank.ledger = await scene.create('ledger', layout);
    const vectors = ids.map((id) => ({ id, embedding, metadata: { balance: opening } }));
    await bank.#surely('the accounts are opened', async (transaction) => {
      // This also waits until all shards of the ledger have their writers.
      await transaction.getForUpdate(bank.ledger, ids);
      await transaction.upsert(bank.accounts, vectors);
    });
    return bank;
  }

  protected attempt(): Attempt {
    const first = below(ids.length);
    const [from, to] = [ids[first]!, ids[(first + 1 + below(ids.length - 1)) % ids.length]!];
    const transfer = { from, to, amount: 1 + below(100) };
    const id = `t${this.#transfers.size}`;
    this.#transfers.set(id, transfer);
    return {
      run: async (transaction) => {
        const balances = await this.#read<{ balance: number }>(transaction, this.accounts, [from, to]);
        const add = (account: string, amount: number) =>
          transaction.patch(this.accounts, account, {
            metadata: { balance: balances.get(account)!.balance + amount },
          });
        await add(from, -transfer.amount);
        await transaction.upsert(this.ledger, [{ id, embedding, metadata: transfer }]);
        if (below(20) === 0) throw new ChangeOfMind();
        await add(to, transfer.amount);
      },
      ended: (outcome) => void this.#outcomes.set(id, outcome),
    };
  }

  /** Runs transfers during the faults. At the quiet moment after them, the books must be right at the first look. */
  async survives(faults: () => Promise<unknown>, options?: Parameters<Load['during']>[1]): Promise<void> {
    await this.during(faults, options);
    const { balances, entries } = await this.#surely('the books are read', async (transaction) => ({
      balances: await this.#read<{ balance: number }>(transaction, this.accounts, ids),
      entries: await this.#read<Transfer>(transaction, this.ledger, [...this.#transfers.keys()]),
    }));
    const expected = new Map(ids.map((id) => [id, opening]));
    for (const { from, to, amount } of entries.values())
      expected.set(from, expected.get(from)! - amount).set(to, expected.get(to)! + amount);
    const told = (outcome: Outcome) =>
      [...this.#outcomes].flatMap(([id, one]) => (one === outcome ? id : []));
    expect({
      money: [...balances.values()].reduce((sum, { balance }) => sum + balance, 0),
      lost: told('committed').filter((id) => !entries.has(id)),
      refusedButThere: told('refused').filter((id) => entries.has(id)),
      notAsInLedger: ids.filter((id) => balances.get(id)?.balance !== expected.get(id)),
    }).toEqual({ money: ids.length * opening, lost: [], refusedButThere: [], notAsInLedger: [] });
  }

  /** For a node that holds all shards: one snapshot of both collections. */
  async snapshotOf(node: TestNode): Promise<{ entries: number; isRight: boolean }> {
    const [found] = await query<{ entries: number; accounts: number; money: number; wrong: number }>(
      node,
      `with entry as (
          select e.* from ${this.ledger} l, jsonb_to_record(l.metadata) e("from" text, "to" text, amount int)),
        account as (select id, (metadata -> 'balance')::int as balance from ${this.accounts})
       select (select count(*)::int from entry) as entries, count(*)::int as accounts, sum(balance)::int as money,
         count(*) filter (where balance <> ${opening} + (select coalesce(sum(amount * (("to" = id)::int
           - ("from" = id)::int)), 0) from entry))::int as wrong
       from account`,
    );
    const { entries, accounts, money, wrong } = found!;
    const isBeforeOpening = accounts === 0 && entries === 0;
    return { entries, isRight: isBeforeOpening || (money === ids.length * opening && wrong === 0) };
  }

  async #read<T>(
    transaction: Transaction,
    collection: string,
    keys: readonly string[],
  ): Promise<Map<string, T>> {
    const found = new Map<string, T>();
    for (let at = 0; at < keys.length; at += idsAtOnce) {
      const vectors = await transaction.getForUpdate(collection, keys.slice(at, at + idsAtOnce));
      for (const { id, metadata } of vectors) found.set(id, metadata as T);
    }
    return found;
  }

  /** Repeats work that may be done twice until it has committed. */
  async #surely<T>(what: string, work: (transaction: Transaction) => Promise<T>): Promise<T> {
    const options = { consistency: this.level, timeoutMs: 120_000 };
    return (await eventually(what, async () => [await this.scene.client().transaction(work, options)]))[0]!;
  }
}
