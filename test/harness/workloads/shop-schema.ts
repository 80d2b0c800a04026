/**
 * The tables of a bank and a shop, their transactions, and a statement that finds every trace of a torn or reordered
 * transaction in one snapshot. Each node has its own accounts and each writer its own orders, so nothing conflicts.
 */
export const accountsPerNode = 12;
const opening = 1000;
/** A vector of this size is stored out of line (TOAST), so the WAL omits it if an update does not change it. */
const dimension = 768;

/** Referenced tables come before the tables that reference them. */
export const tables = ['accounts', 'transfers', 'orders', 'lines'] as const;

export const createTables = `
  create table accounts (
    id int primary key, home int not null, balance int not null, embed_count int not null,
    embedding vector(${dimension}) not null);
  create table transfers (
    writer int, turn int, payer int not null, payee int not null, amount int not null, primary key (writer, turn));
  create table orders (
    writer int, turn int, total int not null, embedding vector(${dimension}) not null, primary key (writer, turn));
  create table lines (
    writer int, turn int, line int, amount int not null, primary key (writer, turn, line),
    foreign key (writer, turn) references orders on delete cascade)`;

export const createIndexes = `
  create index on accounts using hnsw (embedding vector_l2_ops);
  create index on orders using hnsw (embedding vector_l2_ops)`;

/**
 * The first element of a vector repeats a column of its row, so a row with the vector of another version is noticed.
 * The functions number their rows themselves, because a writer cannot know whether a commit survived a crash.
 */
export const createFunctions = `
  create function marked(mark int) returns vector language sql as $$
    select (mark::real || array_agg(random()::real))::vector from generate_series(2, ${dimension}) $$;

  create function open_accounts(node int) returns void language sql as $$
    insert into accounts select node * ${accountsPerNode} + n, node, ${opening}, 0, marked(0)
    from generate_series(0, ${accountsPerNode - 1}) n $$;

  create function transfer(who int, source int, target int, sum int, embeds boolean) returns void language sql as $$
    select from accounts where id in (source, target) order by id for update;
    update accounts set balance = balance - sum where id = source;
    update accounts set embed_count = embed_count + 1, embedding = marked(embed_count + 1) where id = source and embeds;
    update accounts set balance = balance + sum where id = target;
    insert into transfers select who, coalesce(max(turn), 0) + 1, source, target, sum from transfers where writer = who
  $$;

  create function newest_order(who int) returns int language sql as $$
    select coalesce(max(turn), 0) from orders where writer = who $$;

  create function place_order(who int, count int) returns void language sql as $$
    insert into orders select who, turn, 10 * count, marked(turn) from (select newest_order(who) + 1 as turn) next;
    insert into lines select who, newest_order(who), line, 10 from generate_series(1, count) line $$;

  -- A line without an amount leaves its order unchanged. So only the foreign key links the two transactions.
  create function add_line(who int, price int) returns void language sql as $$
    insert into lines
    select who, turn, 1 + (select count(*) from lines l where (l.writer, l.turn) = (who, o.turn)), price
    from orders o where writer = who and turn = (select newest_order(who));
    update orders set total = total + price where writer = who and turn = (select newest_order(who)) and price > 0 $$;

  create function delete_oldest_order(who int) returns void language sql as $$
    delete from orders where writer = who
      and turn = (select min(turn) from orders where writer = who having count(*) > 3) $$`;

export interface Snapshot {
  readonly faults: readonly string[];
  /** The number of transfers of each writer. */
  readonly transfers: Readonly<Record<number, number>>;
  readonly parked: number;
}

export const readSnapshot = `
  select array(
    select format('wrong sum: the accounts of node %s have %s', home + 1, sum(balance)) from accounts
      group by home having sum(balance) <> ${accountsPerNode * opening}
    union all
    select format('wrong balance: account %s has %s, its transfers give %s', id, balance, ${opening} + moved)
      from accounts full join (
        select id, sum(change) as moved from transfers, lateral (values (payer, -amount), (payee, amount)) v(id, change)
        group by id) t using (id)
      where balance is distinct from ${opening} + coalesce(moved, 0)
    union all
    select format('wrong vector: account %s', id) from accounts where (embedding::real[])[1] <> embed_count
    union all
    select format('wrong vector: order %s.%s', writer, turn) from orders where (embedding::real[])[1] <> turn
    union all
    select format('wrong order: transfer %s.%s is there, but only %s in all', writer, max(turn), count(*))
      from transfers group by writer having count(*) <> max(turn)
    union all
    select format('wrong order: %s orders of writer %s from %s to %s', count(*), writer, min(turn), max(turn))
      from orders group by writer having count(*) <> max(turn) - min(turn) + 1
    union all
    select format('wrong order: order %s.%s has line %s, but only %s in all', writer, turn, max(line), count(*))
      from lines group by writer, turn having count(*) <> max(line)
    union all
    select case when total is null then format('orphan: lines of order %s.%s', writer, turn)
                else format('wrong total: order %s.%s has %s, its lines %s', writer, turn, total, amount) end
      from orders full join (select writer, turn, sum(amount) as amount from lines group by 1, 2) l using (writer, turn)
      where total is distinct from coalesce(amount, 0)) as faults,
    (select coalesce(jsonb_object_agg(writer, count), '{}')
       from (select writer, count(*) from transfers group by writer) t) as transfers,
    (select count(*)::int from pgquorum.parked) as parked`;
