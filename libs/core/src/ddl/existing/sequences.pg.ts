/**
 * Gives each node its own numbers of the sequences in attached schemas, by steps (tables/sequence-steps.ts) or by
 * ranges (tables/sequence-ranges.ts). The new numbers are above all that were drawn. Can be repeated.
 */
import { PgquorumError } from '../../platform/errors/error.ts';
import { columnsFrom } from '../../postgres/columns.pg.ts';
import { quoteText, type TableName } from '../../postgres/identifier.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import type { Refusal } from './attach-refusals.ts';
import type { Place } from './objects.pg.ts';
import { boundsSql, keepRanges, rangesFor, takesRanges, type Range } from '../tables/sequence-ranges.ts';
import { looksStepped, places as placesMax, remainder, stepsFor } from '../tables/sequence-steps.ts';

export interface SequencesOptions {
  /** The first node has all sequences. */
  readonly places: readonly Place[];
  readonly schemas: readonly string[];
  /** The replicated tables. A sequence that belongs to a column of any other table is left alone. */
  readonly replicated: readonly TableName[];
  /** Set if the last of `places` is a joining node: how many nodes the cluster has had before it. */
  readonly nodesEver?: number;
}

interface Found {
  readonly name: string;
  readonly increment: string;
  readonly start: string;
  readonly min: string;
  readonly max: string;
  readonly isUpwards: boolean;
  readonly isSuperusers: boolean;
  /** SQL: the highest number that was drawn, here or by a node that is gone. */
  readonly highest: string;
}

/** SQL: the sequences of the schemas. `highest` reads the maximum of a column that has no index only if $4 is true. */
const sequencesSql = `select format('%I.%I', n.nspname, c.relname) as name, s.seqincrement::text as increment,
    s.seqstart::text as start, s.seqmin::text as min, s.seqmax::text as max,
    s.seqincrement > 0 and not s.seqcycle as "isUpwards",
    (select r.rolsuper and r.rolname <> current_user from pg_roles r where r.oid = c.relowner) as "isSuperusers",
    format('greatest((select last_value from %I.%I), %s)', n.nspname, c.relname, coalesce((
      select string_agg(format('(select max(%I) from %s)', a.name, a.relation::regclass), ', ')
      from ${columnsFrom('typeOid')} a where (a.relation, a.number) in (
          select d.refobjid, d.refobjsubid union all
          select f.adrelid, f.adnum from pg_depend u join pg_attrdef f on f.oid = u.objid
          where u.classid = 'pg_attrdef'::regclass and u.refclassid = 'pg_class'::regclass and u.refobjid = c.oid)
        and a."typeOid" = any ('{int2,int4,int8}'::regtype[]) and has_table_privilege(a.relation, 'select')
        and (select t.relkind in ('r', 'p') from pg_class t where t.oid = a.relation)
        and not row_security_active(a.relation)
        and ($4 or exists (select from pg_index i where i.indrelid = a.relation and i.indkey[0] = a.number))),
      'null')) as highest
  from pg_sequence s join pg_class c on c.oid = s.seqrelid join pg_namespace n on n.oid = c.relnamespace
  left join pg_depend d on d.classid = 'pg_class'::regclass and d.objid = c.oid
    and d.refclassid = 'pg_class'::regclass and d.deptype in ('a', 'i')
  where n.nspname = any ($1) and (d.refobjid is null or exists (
    select from pg_class t join unnest($2::text[], $3::text[]) r (schema, name) on r.name = t.relname
    where t.oid = d.refobjid and r.schema = n.nspname))
  order by 1`;

/** Reads the sequences of all nodes. A node that lacks a sequence counts as having a copy of the first node's. */
async function read({ places, schemas, replicated, nodesEver }: SequencesOptions) {
  const mayReusePlace = (nodesEver ?? 0) >= placesMax;
  const values = [
    schemas,
    replicated.map(({ schema }) => schema),
    replicated.map(({ name }) => name),
    mayReusePlace,
  ];
  const found = await awaitAll(places.map(({ client }) => client.query<Found>(sequencesSql, values)));
  return found[0]!.rows.map((first) => {
    const copies = found.map(({ rows }) => rows.find(({ name }) => name === first.name));
    const nodes = copies.map(({ increment, start, min, max } = first) => ({
      increment: BigInt(increment),
      start: BigInt(start),
      min: BigInt(min),
      max: BigInt(max),
    }));
    const isStepped =
      nodesEver === undefined ? looksStepped(nodes[0]!) : nodes[0]!.increment % placesMax === 0n;
    const isRanged = first.isUpwards && nodes.length <= placesMax && takesRanges(nodes, isStepped);
    const steps = first.isUpwards && !isRanged ? stepsFor(nodes, { isStepped, nodesEver }) : null;
    const changes = isRanged
      ? keepRanges(nodes, nodesEver !== undefined).map((keeps) => !keeps)
      : nodes.map(
          ({ increment, start }, at) =>
            steps !== null &&
            (increment !== steps.step || remainder(start, steps.step) !== steps.remainders[at]),
        );
    return { ...first, copies, nodes, isRanged, steps, changes };
  });
}

/** `changed` counts the sequences that exist on a node, and must be changed there. */
export async function planSequences(
  options: SequencesOptions,
): Promise<{ changed: number; refusals: Refusal[]; notes: string[] }> {
  const all = await read(options);
  const refusals = all.flatMap(({ name, isUpwards, isRanged, isSuperusers, steps, changes }) => {
    if (isUpwards && !isRanged && steps === null)
      return { reason: `the steps of sequence ${name} leave no numbers for a further node`, wayOut: restart };
    if (!isSuperusers || !changes.includes(true)) return [];
    return {
      reason: `sequence ${name} belongs to a superuser`,
      wayOut: 'give it to the role of the application',
    };
  });
  return {
    changed: all.filter(({ copies, changes }) => copies.some((copy, at) => copy && changes[at])).length,
    refusals: refusals.map((refusal) => ({ node: null, ...refusal })),
    notes: all
      .filter(({ isUpwards }) => !isUpwards)
      .map(
        ({ name }) => `Sequence ${name} cycles or descends: several nodes can draw the same numbers from it.`,
      ),
  };
}

const restart =
  'stop the writers, set its increment to 1 on all nodes, and attach the schema again with --fix';

type Sequence = Awaited<ReturnType<typeof read>>[number];

/** For each sequence, the highest number that a node has drawn. */
async function highestOf(places: readonly Place[], sequences: readonly Sequence[]): Promise<bigint[]> {
  if (sequences.length === 0) return [];
  const found = await awaitAll(
    places.map(async ({ client }, from) => {
      const parts = sequences.map(({ copies }) => copies[from]?.highest ?? 'null');
      return (
        await client.query<{ all: (string | null)[] }>(`select array[${parts.join(', ')}]::text[] as all`)
      ).rows[0]!.all;
    }),
  );
  return sequences.map((_, at) =>
    found
      .flatMap((numbers) => numbers[at] ?? [])
      .map(BigInt)
      .reduce((a, b) => (a > b ? a : b)),
  );
}

/**
 * SQL: locks a sequence by altering it, and restarts it at `first`. `first` is an SQL expression, which may use
 * `last_value`.
 */
const restartSql = (
  name: string,
  { increment, bounds = '', first }: Readonly<Record<string, string>>,
): string =>
  `do ${quoteText(`declare first numeric; begin
    set local lock_timeout = 3000;
    alter sequence ${name} increment by ${increment};
    select ${first} into first from ${name};
    execute format('alter sequence %s ${bounds} start with %s restart', ${quoteText(name)}, first);
  end`)}`;

function stepSql({ name, steps }: Sequence, at: number, highest: bigint): string {
  const { step, remainders } = steps!;
  const above = `(greatest(last_value, ${highest}) + 1::numeric)`;
  const first = `${above} + ((${remainders[at]} - ${above}) % ${step} + ${step}) % ${step}`;
  return restartSql(name, { increment: String(step), first });
}

const rangeSql = ({ name, increment }: Sequence, range: Range): string =>
  restartSql(name, {
    increment,
    bounds: boundsSql(range),
    first: `greatest(${range.start}, case when last_value < ${range.max} then last_value + ${increment} end)`,
  });

/**
 * Changes the sequences on one node after the other, because the first node may draw any number until its sequence is
 * changed.
 */
export async function separateSequences(options: SequencesOptions): Promise<void> {
  const { places, nodesEver } = options;
  const all = (await read(options)).filter(({ changes }) => changes.includes(true));
  const ranged = all.filter(({ isRanged }) => isRanged);
  const ranges = (await highestOf(places, ranged)).map((highest, which) =>
    rangesFor(ranged[which]!.nodes, { highest, nodesEver }),
  );
  for (const [at, { node, client }] of places.entries()) {
    const stepped = all.filter(({ isRanged, changes }) => !isRanged && changes[at]);
    const highest = await highestOf(places, stepped);
    // Each sequence has its own transaction, so that a writer waits for only one lock.
    const statements = [
      ...stepped.map((sequence, which) => stepSql(sequence, at, highest[which]!)),
      ...ranged.flatMap((sequence, which) =>
        sequence.changes[at] ? rangeSql(sequence, ranges[which]![at]!) : [],
      ),
    ];
    await awaitAll(statements.map((statement) => client.query(statement))).catch((cause: unknown) => {
      if (!hasCondition(cause, 'lock_not_available')) throw cause;
      throw new PgquorumError('table_busy', `a transaction on node ${node.name} uses a sequence`, { cause });
    });
  }
}
