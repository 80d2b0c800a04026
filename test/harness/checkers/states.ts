/** Reads the full state of nodes, and compares them. */
import pg from 'pg';
import { readOn } from '#testing/query.pg.ts';
import type { TestNode } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import type { FinalRecord, FinalState, FinalVersion } from './ledger.ts';

export interface ServerState {
  readonly rows: readonly string[];
  readonly versions: readonly string[];
  /**
   * Only the open conflict records. The superseded records may differ between nodes, because they depend on the order
   * in which changes arrived.
   */
  readonly records: readonly string[];
  readonly parked: number;
  readonly deadLetters: number;
  readonly problems: readonly string[];
}

/**
 * Lends a connection as an application would have it. Its name does not begin with `pgquorum`, by which faults,
 * checkers and the product recognize pgquorum's own sessions. A failure to connect is the driver's error.
 */
export async function withUserSession<T>(
  server: Pick<TestNode, 'url'>,
  work: (client: pg.Client) => Promise<T>,
): Promise<T> {
  const client = new pg.Client({ connectionString: server.url, application_name: 'audit' });
  client.on('error', () => undefined); // the query that fails rejects
  await client.connect();
  try {
    return await work(client);
  } finally {
    await client.end();
  }
}

const lines = async (client: pg.Client, sql: string): Promise<string[]> =>
  (await client.query<{ line: string }>(sql)).rows.map((row) => row.line);

const tableOf = async (client: pg.Client, collection: string): Promise<string> =>
  (
    await lines(client, `select relation::text as line from pgquorum.collection where name = '${collection}'`)
  )[0]!;

/** One line for the version of each key, without the columns that may differ between nodes that agree. */
export const versionLinesSql = (collection: string): string =>
  `select (to_jsonb(v) - 'applied' - 'unopposed' || jsonb_build_object('seen', coalesce(v.seen, v.clock)))::text
    as line from pgquorum.version_${collection} v order by 1`;

export const readState = (server: TestNode, collection: string): Promise<ServerState> =>
  readOn(server, async (client) => ({
    rows: await lines(
      client,
      `select to_jsonb(t)::text as line from ${await tableOf(client, collection)} t order by 1`,
    ),
    versions: await lines(client, versionLinesSql(collection)),
    records: await lines(
      client,
      `select (c.id, c.key, c.loser_hlc, c.loser_origin, c.loser_counter, c.loser_clock, c.loser_deleted,
        c.loser_row, c.loser_crdt #> '{columns,lost}')::text as line from pgquorum.conflict c
        where c.collection = '${collection}' and c.state = 'open' order by c.id`,
    ),
    parked: (await client.query<{ count: number }>('select count(*)::int as count from pgquorum.parked'))
      .rows[0]!.count,
    deadLetters: (
      await client.query<{ count: number }>('select count(*)::int as count from pgquorum.dead_letter')
    ).rows[0]!.count,
    problems: await lines(
      client,
      `select s.origin || ': ' || s.problem as line from pgquorum.source s where s.problem is not null`,
    ),
  }));

export const readFinal = (server: TestNode, collection: string): Promise<FinalState> =>
  readOn(server, async (client) => {
    const versions = await client.query<FinalVersion>(
      `select id as key, origin, counter::text as counter, clock, deleted from pgquorum.version_${collection}`,
    );
    const records = await client.query<FinalRecord>(
      `select key, loser_origin as origin, loser_counter::text as counter, loser_clock as clock,
        loser_deleted as deleted, (loser_row ->> 'metadata')::jsonb ->> 'w' as marker, state
        from pgquorum.conflict where collection = $1`,
      [collection],
    );
    const rows = await client.query<{ id: string; marker: string }>(
      `select id, metadata ->> 'w' as marker from ${await tableOf(client, collection)}`,
    );
    return {
      versions: versions.rows,
      records: records.rows,
      rows: new Map(rows.rows.map((row) => [row.id, row.marker])),
    };
  });

/** Returns up to 12 lines that are in only one of the two lists. */
export function difference(a: readonly string[], b: readonly string[]): string[] {
  const left = new Set(a);
  const right = new Set(b);
  const short = (line: string): string =>
    line.length > 300 ? `${line.slice(0, 120)} … ${line.slice(-170)}` : line;
  return [
    ...a.filter((line) => !right.has(line)).map((line) => `- ${short(line)}`),
    ...b.filter((line) => !left.has(line)).map((line) => `+ ${short(line)}`),
  ].slice(0, 12);
}

/** Waits until all nodes have the same data. After the time limit, fails with the differences. */
export async function convergedServers(servers: readonly TestNode[], collection: string): Promise<void> {
  const areEqual = async () => {
    const states = await Promise.allSettled(servers.map((server) => readState(server, collection)));
    // If reading a node fails, stop waiting. The error is thrown below.
    const failed = states.find((state) => state.status === 'rejected');
    if (failed !== undefined) return failed;
    const differences = compare(states.flatMap((state) => (state.status === 'fulfilled' ? state.value : [])));
    if (differences.length > 0) throw new Error(differences.join('\n'));
    return true;
  };
  const outcome = await eventually(`the nodes have the same ${collection}`, areEqual, { everyMs: 250 });
  if (outcome !== true) throw outcome.reason;
}

function compare(states: readonly ServerState[]): string[] {
  const [first, ...others] = states;
  const found: string[] = [];
  others.forEach((other, at) => {
    for (const what of ['rows', 'versions', 'records'] as const) {
      const lines = difference(first![what], other[what]);
      if (lines.length > 0) found.push(`${what} of node 1 (-) and ${at + 2} (+):`, ...lines);
    }
  });
  for (const [at, state] of states.entries()) {
    if (state.parked > 0) found.push(`node ${at + 1} has ${state.parked} parked changes`);
    if (state.deadLetters > 0) found.push(`node ${at + 1} has ${state.deadLetters} dead letters`);
    found.push(...state.problems.map((problem) => `node ${at + 1} says of origin ${problem}`));
  }
  return found;
}
