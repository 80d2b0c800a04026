/** Reads from pgquorum.progress the position at which this node continues to read an origin's log after a start. */
import type pg from 'pg';
import type { EdgeKind } from '../model/names.ts';
import { PgquorumError } from '../platform/errors/error.ts';
import { transaction } from '../postgres/transaction.pg.ts';

export interface SourceRow {
  readonly state: string;
  readonly slot: string | null;
  readonly publication: number | null;
  readonly generation: string;
  readonly kind: EdgeKind;
}

export interface EdgeStart {
  readonly source: SourceRow;
  /** The start time of the Postgres server on which these values were read. */
  readonly serverStarted: string;
  /** The last problem that stopped replication from this origin. */
  readonly problem: string | null;
  /** Maps each stream to its position. A stream that is missing is read from its beginning. */
  readonly from: ReadonlyMap<number, bigint>;
}

interface StartOptions {
  readonly origin: number;
  readonly log: string;
}

/** Throws `not_ready` if this node cannot read from the origin yet. */
export const readStart = (client: pg.Client, options: StartOptions): Promise<EdgeStart> =>
  transaction(client, () => readStartWithin(client, options));

async function readStartWithin(client: pg.Client, { origin, log }: StartOptions): Promise<EdgeStart> {
  const sources = await client.query<{
    state: string;
    slot: string | null;
    publication: string | null;
    generation: string;
    kind: EdgeKind;
    readable: boolean;
    started: string;
    problem: string | null;
  }>(
    `select s.state, s.slot, s.publication::text as publication, s.generation, s.problem, s.read_kind as kind,
       s.state = 'ready' or s.state = 'resync'
       and exists (select from pgquorum.resync r where r.origin = s.origin and r.log = s.log and r.phase = 'copying') as
       readable,
       pg_postmaster_start_time()::text as started
     from pgquorum.source s where s.origin = $1 and s.log = $2 for update`,
    [origin, log],
  );
  const source = sources.rows[0];
  if (source?.readable !== true)
    throw new PgquorumError(
      'not_ready',
      `origin ${origin} is not yet registered as a source on this node, or its position was lost and no new ` +
        'position is recorded',
    );
  const rows = await client.query<{ stream: number; position: string }>(
    'select stream, position::text from pgquorum.progress where origin = $1 and log = $2',
    [origin, log],
  );
  const from = new Map(rows.rows.map((row) => [row.stream, BigInt(row.position)]));
  return {
    source: {
      state: source.state,
      slot: source.slot,
      publication: source.publication === null ? null : Number(source.publication),
      generation: source.generation,
      kind: source.kind,
    },
    serverStarted: source.started,
    problem: source.problem,
    from,
  };
}

export async function setProblem(
  client: Pick<pg.ClientBase, 'query'>,
  options: { readonly origin: number; readonly log: string; readonly problem: string | null },
): Promise<void> {
  await client.query(
    `update pgquorum.source
      set problem = $3, problem_since = case when $3::text is null then null else
      coalesce(problem_since, clock_timestamp()) end, seen_at = clock_timestamp()
     where origin = $1 and log = $2 and problem is distinct from $3`,
    [options.origin, options.log, options.problem],
  );
}

/**
 * Stores the generation (such as the id of a Kafka topic) that the reader found. A log with the same name but another
 * generation is another log.
 */
export async function setGeneration(
  client: Pick<pg.ClientBase, 'query'>,
  options: { readonly origin: number; readonly log: string; readonly generation: string },
): Promise<void> {
  await client.query('update pgquorum.source set generation = $3 where origin = $1 and log = $2', [
    options.origin,
    options.log,
    options.generation,
  ]);
}
