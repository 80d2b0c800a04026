/**
 * The sessions of a drawn configuration on the SQL port. Each checks the promise of the port before it writes: the
 * writer has all commits that the port has acknowledged.
 */
import pg from 'pg';
import { missingWrites, type Row, type Write } from '../checkers/history.ts';
import type { Cluster } from '../cluster.ts';
import { portUrl } from '../sql-port.ts';

/** A session of the port, and the writer that it has reached. */
export interface Visit {
  readonly place: number;
  /** Records an acknowledged write that no concurrent write can replace. */
  readonly promise: (relation: string, write: Write) => void;
}

interface Promised {
  readonly relation: string;
  readonly write: Write;
  /** The epoch of the writer lease. */
  readonly epoch: number;
}

/** The first session on a writer looks for all commits, and the others only for the last ones. */
const lastCommits = 10;
/** A proxy answers keepalives even while its link is cut. So only this timeout frees the locks of a lost session. */
const options = '-c pgquorum.scope=node -c idle_in_transaction_session_timeout=5s';

export class PortSessions {
  /** One for each gateway. */
  readonly pools: readonly pg.Pool[];
  /** The newest writer that has acknowledged a commit. */
  writer: { readonly place: number; readonly epoch: number } | undefined;
  readonly #cluster: Cluster;
  readonly #promised: Promised[] = [];

  constructor(cluster: Cluster) {
    this.#cluster = cluster;
    this.pools = cluster.gateways.map((_, gateway) =>
      userPool({ connectionString: portUrl(cluster, { gateway }), options, maxUses: 30 }),
    );
  }

  /**
   * `write` returns whether a commit was acknowledged. A replaced writer may still answer reads for a moment, without
   * the commits of its successor. But it must not acknowledge a commit after that.
   */
  async visit(session: pg.ClientBase, write: (visit: Visit) => Promise<boolean>): Promise<boolean> {
    const { rows } = await session.query<{ name: string; epoch: number }>(
      `select name, current_setting('pgquorum.port')::int as epoch from pgquorum.node`,
    );
    const { name, epoch } = rows[0]!;
    const place = this.#cluster.nodes.findIndex((node) => node.name === name);
    const due = this.#promised.slice(epoch === this.writer?.epoch ? -lastCommits : 0);
    const missing = await missingOn(session, due);
    const violation = (what: string): Error =>
      new Error(`the writer ${name} of epoch ${epoch} ${what}: ${JSON.stringify(missing.slice(0, 5))}`);
    if (missing.some((commit) => commit.epoch <= epoch)) throw violation('lacks acknowledged commits');
    const promise: Visit['promise'] = (relation, write) => this.#promised.push({ relation, write, epoch });
    if (!(await write({ place, promise }))) return false;
    if (missing.length > 0) throw violation('has acknowledged a commit after those of a later writer');
    if (epoch > (this.writer?.epoch ?? 0)) this.writer = { place, epoch };
    return true;
  }
}

async function missingOn(session: pg.ClientBase, due: readonly Promised[]): Promise<Promised[]> {
  const missing: Promised[] = [];
  for (const [relation, commits] of Map.groupBy(due, (commit) => commit.relation)) {
    const { rows } = await session.query<Row>(
      `select id as key, to_jsonb(t) as values from ${relation} t where id = any ($1)`,
      [commits.map(({ write }) => write.key)],
    );
    missing.push(...commits.filter(({ write }) => missingWrites([write], { rows }).length > 0));
  }
  return missing;
}

export function userPool(config: pg.PoolConfig): pg.Pool {
  const ignore = (): void => undefined; // the query that fails rejects
  return new pg.Pool({ application_name: 'a user', ...config })
    .on('error', ignore)
    .on('connect', (session) => session.on('error', ignore));
}
