/** Reads from pgquorum.progress the position at which this node continues to read an origin's log after a start. */
import type pg from 'pg';
import { beforeAll, type Position } from '../model/changes/change.ts';
import type { EdgeKind } from '../model/names.ts';
import { PgquorumError } from '../platform/errors/error.ts';
import { transaction } from '../postgres/transaction.pg.ts';

export interface SourceRow {
  readonly state: string;
  readonly slot: string | null;
  readonly publication: number | null;
  readonly logId: string;
  readonly kind: EdgeKind;
}

export interface EdgeStart {
  readonly source: SourceRow;
  /** The start time of the Postgres server on which these values were read. */
  readonly serverStarted: string;
  /** The last problem that stopped replication from this origin. */
  readonly problem: string | null;
  /** Everything up to this position is applied. */
  readonly from: Position;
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
    log_id: string;
    kind: EdgeKind;
    readable: boolean;
    started: string;
    problem: string | null;
  }>(
    `select s.state, s.slot, s.publication::text as publication, s.log_id, s.problem, s.read_kind as kind,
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
  const progress = await client.query<{ position: string }>(
    'select position::text from pgquorum.progress where origin = $1 and log = $2',
    [origin, log],
  );
  const from = BigInt(progress.rows[0]?.position ?? beforeAll);
  return {
    source: {
      state: source.state,
      slot: source.slot,
      publication: source.publication === null ? null : Number(source.publication),
      logId: source.log_id,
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

/** Stores the id of the log that the reader found. A log with the same name but another id is another log. */
export async function setLogId(
  client: Pick<pg.ClientBase, 'query'>,
  options: { readonly origin: number; readonly log: string; readonly logId: string },
): Promise<void> {
  await client.query('update pgquorum.source set log_id = $3 where origin = $1 and log = $2', [
    options.origin,
    options.log,
    options.logId,
  ]);
}
