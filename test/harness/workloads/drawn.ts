/**
 * The writers of a drawn configuration. Each uses all features of all tables, and enters a write into the history of
 * its table before the write can commit. checkers/drawn.ts judges that history.
 */
import { setTimeout as sleep } from 'node:timers/promises';
import type pg from 'pg';
import { sqlStateOf } from '#core/postgres/sqlstate.ts';
import { eventually } from '#testing/wait.ts';
import { marksIn, type Write } from '../checkers/history.ts';
import type { Choice } from '../choice.ts';
import type { Cluster } from '../cluster.ts';
import type { WriterName } from '../draw.ts';
import { hasCode, type Client, type Load, type Workload } from '../run.ts';
import { keyCounts, type Table } from './drawn-tables.ts';
import { upsert } from './keys.ts';
import { PortSessions, userPool, type Visit } from './port.ts';

/** A client gives up early, so that it sends many requests during a short fault. */
export const hasty = { consistency: 'quorum', timeoutMs: 2000, retries: 1 } as const;

const usesOfPassingKey = 8;

/** The SQLSTATEs with which a node may refuse a write: it does not hold the shard, or is not its open writer. */
const refusals = { factor: ['PQ021'], leased: ['PQ022', 'PQ041', 'PQ042'] };
const idleInTransaction = '25P03';

export class Writers implements AsyncDisposable {
  readonly tables: readonly Table[];
  /** The inserts into `store.notes`. */
  readonly notes: Write[] = [];
  acknowledged = 0;
  /** The name of the node that has taken the last patch of a `patched` row. */
  primary: string | undefined;
  readonly port: PortSessions;
  readonly #nodes: readonly string[];
  readonly #pools: readonly pg.Pool[];
  readonly #closed = new Set<number>();
  readonly #keyUses = { shared: 0, reborn: 0 };
  /** The `ported` rows whose last write was acknowledged. */
  readonly #portedRows: { readonly table: Table; readonly key: string }[] = [];
  #marks = 0;

  constructor(cluster: Cluster, tables: readonly Table[]) {
    this.tables = tables;
    this.#nodes = cluster.members.map(({ name }) => name);
    this.#pools = cluster.members.map(({ url }) =>
      userPool({ connectionString: url, options: '-c pgquorum.scope=node' }),
    );
    this.port = new PortSessions(cluster);
  }

  /** Returns the workload of a writer. `notes` runs in each configuration. */
  workload(name: WriterName | 'notes'): Workload {
    const onEachNode = (step: (session: pg.ClientBase, choice: Choice, place: number) => Promise<boolean>) =>
      Object.fromEntries(
        this.#nodes.map((node, place) => [
          `${name} on ${node}`,
          async ({ choice }: Client) =>
            !this.#closed.has(place) &&
            this.#inSession(this.#pools[place]!, (session) => step(session, choice, place)),
        ]),
      );
    const loads: Record<typeof name, Load> = {
      notes: { steps: onEachNode((session) => this.#note(session)), pauseMs: 500 },
      sql: { steps: onEachNode(this.#update.bind(this)), pauseMs: 50 },
      reinserts: { steps: onEachNode(this.#reinsert.bind(this)), pauseMs: 60 },
      upserts: { steps: { upserts: this.#upsert.bind(this) }, clients: 3, pauseMs: 300 },
      patches: { steps: { patches: this.#patch.bind(this) }, clients: 9, pauseMs: 150 },
      transactions: { steps: { transactions: this.#transact.bind(this) }, clients: 2, pauseMs: 500 },
      port: { steps: { port: this.#throughPort.bind(this) }, clients: 6, pauseMs: 100 },
    };
    return () => Promise.resolve(loads[name]);
  }

  /** Keeps direct SQL away from a node, until the result is disposed. */
  async keptFrom(place: number): Promise<Disposable> {
    const pool = this.#pools[place]!;
    this.#closed.add(place);
    await eventually('the writers have left the node', () => pool.idleCount === pool.totalCount);
    return { [Symbol.dispose]: () => void this.#closed.delete(place) };
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await Promise.all([...this.#pools, ...this.port.pools].map((pool) => pool.end()));
  }

  async #inSession(pool: pg.Pool, work: (session: pg.ClientBase) => Promise<boolean>): Promise<boolean> {
    const session = await pool.connect();
    try {
      const isDone = await work(session);
      session.release();
      return isDone;
    } catch (cause) {
      session.release(true);
      const expected = (['factor', 'leased'] as const)
        .filter((feature) => this.tables.some((table) => table.has(feature)))
        .flatMap((feature) => refusals[feature]);
      if ([...expected, idleInTransaction].includes(sqlStateOf(cause) ?? '')) return false;
      throw cause;
    }
  }

  /** A key that all writers use for a moment. They then leave it, so no later write hides what has gone wrong. */
  #passingKey(group: 'shared' | 'reborn'): string {
    this.#keyUses[group] += 1;
    return `${group} ${Math.floor(this.#keyUses[group] / usesOfPassingKey) % keyCounts[group]}`;
  }

  /** Three rows are hot during the whole run. */
  #sharedKey(choice: Choice): string {
    return choice.chance(50) ? `shared ${choice.below(3)}` : this.#passingKey('shared');
  }

  #newWrite(key: string, column: string, amount = 0): Write {
    return {
      key,
      column,
      amount,
      mark: `#${(this.#marks += 1)}#`,
      beganMs: Date.now(),
      acknowledgedMs: null,
    };
  }

  #acknowledge(...writes: Write[]): boolean {
    for (const write of writes) write.acknowledgedMs = Date.now();
    this.acknowledged += writes.length;
    return writes.length > 0;
  }

  async #note(session: pg.ClientBase, visit?: Visit): Promise<boolean> {
    const unnamed = this.#newWrite('', 'id');
    const write = { ...unnamed, key: unnamed.mark };
    this.notes.push(write);
    await session.query('insert into store.notes values ($1)', [write.key]);
    visit?.promise('store.notes', write);
    return this.#acknowledge(write);
  }

  /** Each client stays with its gateway, also while that is cut off with a replaced writer. */
  #throughPort({ id, choice }: Client): Promise<boolean> {
    const { pools } = this.port;
    return this.#inSession(pools[id % pools.length]!, (session) =>
      this.port.visit(session, (visit) => {
        if (choice.chance(50)) return this.#writePorted(session, choice, visit);
        if (choice.chance(50)) return this.#update(session, choice, visit.place);
        return choice.chance(50) ? this.#reinsert(session, choice, visit.place) : this.#note(session, visit);
      }),
    );
  }

  /** A row is not used again after a failure, because a commit without an answer may arrive late, and conflict. */
  async #writePorted(session: pg.ClientBase, choice: Choice, visit: Visit): Promise<boolean> {
    // The next writer may not hold the shard of a table with a replication factor.
    const whole = this.tables.filter((table) => !table.has('factor'));
    if (whole.length === 0) return false;
    const known = this.#portedRows.shift();
    const { table, key } = known ?? { table: choice.of(whole), key: `ported ${this.#marks}` };
    const amount = known && table.has('counters') ? choice.between(1, 1000) : 0;
    const write = this.#newWrite(key, known ? choice.of(columnsOf(table, visit.place)) : 'metadata', amount);
    table.writes.push(write);
    if (known === undefined) await insertRow(session, table, write, choice);
    else {
      await session.query('begin');
      // A replaced writer may lack the row. It must then refuse the commit.
      await updateRow(session, table, write, choice);
      await session.query('commit');
    }
    if (choice.chance(75)) this.#portedRows.push({ table, key });
    visit.promise(table.relation, write);
    return this.#acknowledge(write);
  }

  /** Updates one row in one table or in several, in one transaction. */
  async #update(
    session: pg.ClientBase,
    choice: Choice,
    place: number,
    key = this.#sharedKey(choice),
  ): Promise<boolean> {
    const written = new Map<Table, Write>();
    await session.query('begin');
    for (const table of choice.chance(30) ? this.tables : [choice.of(this.tables)]) {
      const amount = table.has('counters') && key.startsWith('shared') ? choice.between(-300, 1000) : 0;
      const write = this.#newWrite(key, choice.of(columnsOf(table, place)), amount);
      if (await updateRow(session, table, write, choice)) written.set(table, write);
    }
    for (const [table, write] of written) table.writes.push(write);
    await session.query('commit');
    return this.#acknowledge(...written.values());
  }

  /** Mostly updates the row, so that its delete meets concurrent updates and their merges. */
  async #reinsert(session: pg.ClientBase, choice: Choice, place: number): Promise<boolean> {
    const key = this.#passingKey('reborn');
    if (choice.chance(35)) return this.#update(session, choice, place, key);
    const table = choice.of(this.tables);
    // An ORM also saves a row that has not changed.
    const saveSql = `update ${table.relation} set embedding = embedding where id = $1`;
    if (choice.chance(70)) return (await session.query(saveSql, [key])).rowCount === 1;
    await session.query('begin');
    const { rows } = await session.query(`delete from ${table.relation} where id = $1 returning *`, [key]);
    if (rows.length === 0) return session.query('rollback').then(() => false);
    for (const mark of marksIn(rows)) table.replaced.add(mark);
    table.deleted.push(key);
    const isOneTransaction = choice.chance(20);
    if (!isOneTransaction) await session.query('commit; begin').then(() => sleep(choice.below(100)));
    const write = this.#newWrite(key, 'metadata');
    table.writes.push(write);
    await insertRow(session, table, write, choice);
    await session.query('commit');
    table.deleted.splice(table.deleted.indexOf(key), 1);
    return this.#acknowledge(write);
  }

  async #upsert({ api, choice }: Client): Promise<boolean> {
    const table = choice.of(this.tables);
    const write = this.#newWrite(this.#sharedKey(choice), 'metadata');
    table.writes.push(write);
    const metadata = { ...table.metadata(newText(choice)), upsert: write.mark };
    await upsert(api, table.name, { id: write.key, embedding: null, metadata }, hasty);
    return this.#acknowledge(write);
  }

  /** Enters a patch into the history, and returns it with the body of its request. */
  #newPatch(table: Table, key: string, choice: Choice) {
    const isCreated = table.kind === 'created';
    const amount = isCreated && table.has('counters') && choice.chance(50) ? choice.between(1, 1000) : 0;
    const write = this.#newWrite(key, 'metadata', amount);
    table.writes.push(write);
    const metadata = { [write.mark]: 1, ...(isCreated && choice.chance(20) && { body: newText(choice) }) };
    return { write, body: { metadata, ...(amount > 0 && { crdt: { n: { increment: amount } } }) } };
  }

  async #patch({ api, choice }: Client): Promise<boolean> {
    const table = choice.of(this.tables);
    const key = choice.chance(60) ? `patched ${choice.below(keyCounts.patched)}` : this.#sharedKey(choice);
    const { write, body } = this.#newPatch(table, key, choice);
    const { coordinator } = await api.vectors.patch(table.name, key, body, hasty);
    if (key.startsWith('patched')) this.primary = coordinator;
    return this.#acknowledge(write);
  }

  /** Patches one row of each table. Half of the transactions have a locking read. */
  async #transact({ api, choice }: Client): Promise<boolean> {
    const id = choice.chance(30) ? `patched ${choice.below(keyCounts.patched)}` : this.#sharedKey(choice);
    const patches = this.tables.map((table) => ({
      collection: table.name,
      ...this.#newPatch(table, id, choice),
    }));
    const lock = { op: 'get', collection: this.tables[0]!.name, ids: [id], forUpdate: true } as const;
    const operations = patches.map(({ collection, body }) => ({
      op: 'patch' as const,
      collection,
      id,
      ...body,
    }));
    try {
      await api.transactions.run(choice.chance(50) ? [lock, ...operations] : operations, {
        ...hasty,
        timeoutMs: 5000,
        retryForMs: 0,
      });
    } catch (cause) {
      if (hasCode(cause, 'patch_contested')) return false;
      throw cause;
    }
    return this.#acknowledge(...patches.map(({ write }) => write));
  }
}

const newText = (choice: Choice): string => `text ${choice.below(1e9)}`;

/** The columns that take marks. */
const columnsOf = (table: Table, place: number): string[] => [
  'metadata',
  ...(table.kind === 'attached' ? ['a', 'b', 'body'] : []),
  ...(table.kind === 'attached' && table.has('large') ? ['large'] : []),
  ...(table.migrated.has(place) ? ['added'] : []),
];

async function insertRow(session: pg.ClientBase, table: Table, write: Write, choice: Choice): Promise<void> {
  await session.query(
    `insert into ${table.relation} as t (id, metadata) values ($1, $2)
       on conflict (id) do update set metadata = t.metadata || excluded.metadata`,
    [write.key, { ...table.metadata(newText(choice)), [write.mark]: 1 }],
  );
}

/** Returns false if the node does not have the row. */
async function updateRow(
  session: pg.ClientBase,
  table: Table,
  write: Write,
  choice: Choice,
): Promise<boolean> {
  const { key, column, mark, amount } = write;
  const isCreated = table.kind === 'created';
  const fields = JSON.stringify({
    [mark]: 1,
    ...(isCreated && choice.chance(20) && { body: newText(choice) }),
  });
  const assignments = [
    column === 'metadata' ? `metadata = metadata || '${fields}'` : `${column} = concat(${column}, '${mark}')`,
  ];
  if (!isCreated) assignments.push(`n = n + ${amount}`);
  if (table.has('unique') && choice.chance(20)) assignments.push('email = gen_random_uuid()');
  if (table.has('references') && choice.chance(20)) {
    const parent = `parent ${mark.replaceAll('#', '')}`;
    await session.query('insert into store.notes values ($1)', [parent]);
    assignments.push(`parent = '${parent}'`);
  }
  const { rowCount } = await session.query(
    `update ${table.relation} set ${assignments.join()} where id = $1`,
    [key],
  );
  if (isCreated && amount !== 0 && rowCount === 1)
    await session.query(`select pgquorum.counter_add($1, $2, 'n', ${amount})`, [table.name, key]);
  return rowCount === 1;
}
