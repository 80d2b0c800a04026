/** Implements `LeaseNetwork` (port.ts) with connections to Postgres and with the timers of the process. */
import { hostname } from 'node:os';
import type pg from 'pg';
import type { NodeAddress } from '../platform/config/settings.ts';
import { PgquorumError } from '../platform/errors/error.ts';
import {
  clearTimer,
  monotonicMs,
  randomHex,
  randomId,
  setTimer,
  wallClockText,
} from '../platform/runtime.ts';
import type { ClusterNode } from '../postgres/cluster-node.ts';
import { closeClient, connect, describeOther, type Server } from '../postgres/connect.pg.ts';
import { runPrepared } from '../postgres/driver/statements.pg.ts';
import { awaitAll } from '../postgres/await-all.ts';
import { hasCondition } from '../postgres/sqlstate.ts';
import { leaseJsonSql, sendProposal, sessionJsonSql } from '../topology/index.pg.ts';
import { openAddress, type LeaseCommand, type SessionState } from '../topology/index.ts';
import { hasOwnProcess, poolerAt } from '../postgres/pooler.pg.ts';
import type { LeaseLink, LeaseNetwork, LeaseNode, LeaseTimers, LeaseQuery, Report } from './port.ts';
import { sessionTimeoutMs } from '../postgres/timeouts.ts';

const connection = {
  application: 'pgquorum leases',
  patience: 'brief',
  answerWithinMs: 5000,
  pipeline: true,
  byKey: true,
} as const;

const timers: LeaseTimers = {
  now: monotonicMs,
  after: (ms, work) => {
    const timer = setTimer(work, Math.ceil(ms));
    return () => clearTimer(timer);
  },
  date: wallClockText,
};

/** The default name of a lease holder. */
export const processHolder = (): string => `${hostname()}:${process.pid}`;

type Address = ClusterNode['address'];

export class PostgresLeaseNetwork implements LeaseNetwork {
  readonly timers = timers;
  readonly #cluster: string;
  readonly #nodes: () => readonly Address[];
  /**
   * The nodes that were listed at the start. Their passwords may serve for the addresses in the topology, even
   * after these nodes are removed.
   */
  readonly #first: readonly Address[];
  /** The addresses of nodes and witnesses that only the topology has. They have no passwords. */
  #urls = { index: 0, byName: new Map<string, string>() };

  readonly #opened = new Map<string, Server>();

  /**
   * `nodes` needs to list only one node of the cluster. A process that tracks the nodes passes a function, because all
   * nodes may be replaced over time.
   */
  constructor(cluster: string, nodes: readonly Address[] | (() => readonly Address[])) {
    this.#cluster = cluster;
    this.#nodes = typeof nodes === 'function' ? nodes : () => nodes;
    this.#first = this.#nodes();
  }

  get seeds(): readonly string[] {
    return [...new Set([...this.#nodes().map(({ name }) => name), ...this.#urls.byName.keys()])];
  }

  timeoutMs(workMs: number): number {
    const listed = this.#nodes();
    const times = this.seeds.map((name) =>
      sessionTimeoutMs(listed.find((node) => node.name === name) ?? this.#opened.get(name), workMs),
    );
    return Math.max(workMs, ...times);
  }

  newSession(): string {
    return String(BigInt.asIntN(64, BigInt(`0x${randomHex(8)}`)));
  }

  async open(name: string, onLost: () => void): Promise<LeaseLink> {
    const listed = this.#nodes().find((node) => node.name === name);
    const stored = this.#urls.byName.get(name);
    if (listed === undefined && stored === undefined) throw new PgquorumError('node_removed', `node ${name}`);
    // These connections do not count towards the connection limit of a gateway: a lease must not wait for other work.
    const server = { name, url: listed?.url ?? openAddress(stored!, [...this.#first, ...this.#nodes()]) };
    this.#opened.set(name, server);
    const client = await connect(server, connection).catch(async (cause: Error) => {
      // A connection pooler refuses the startup parameters of this connection with a protocol violation.
      if (hasCondition(cause.cause, 'protocol_violation')) await refusePooler(server);
      throw cause;
    });
    try {
      await awaitAll([
        hasOwnProcess(client).then((isDirect) => (isDirect ? undefined : refusePooler(server))),
        this.#checkIdentity(client, name),
      ]);
    } catch (cause) {
      await closeClient(client);
      throw cause;
    }
    client.once('end', onLost);
    // Use generic plans. Otherwise the server would plan a statement with array parameters again at each execution.
    client.query('set plan_cache_mode = force_generic_plan').catch(() => undefined); // the next query fails too
    return new PostgresLink(client, ({ index, nodes }) => {
      if (index > this.#urls.index)
        this.#urls = { index, byName: new Map(nodes.map((node) => [node.name, node.url])) };
    });
  }

  async #checkIdentity(client: pg.Client, name: string): Promise<void> {
    const { rows } = await client
      .query<{ cluster: string; name: string }>('select t.cluster, t.name from pgquorum.topology t')
      .catch((cause: unknown) => {
        if (!hasCondition(cause, 'undefined_table')) throw cause;
        return { rows: [] };
      });
    const cluster = this.#cluster;
    if (rows[0]?.cluster !== cluster || rows[0].name !== name)
      throw new PgquorumError(
        'node_unreachable',
        `node ${name}: ${describeOther(rows[0] ?? null, { cluster, name })}`,
      );
  }
}

async function refusePooler(server: Pick<NodeAddress, 'name' | 'url'>): Promise<void> {
  if ((await poolerAt(server)) === 'transaction')
    throw new PgquorumError(
      'lease_unsupported',
      `a connection pooler in transaction mode, such as PgBouncer, answers for node ${server.name}. It would keep ` +
        'the lock of a holder that has died: give the address of the server itself',
    );
}

/**
 * Takes the advisory lock $1, and sets the TTL $2 as timeouts. `tcp_user_timeout` is needed because a session that is
 * stuck sending an answer to a frozen client never becomes idle.
 */
const holdSql = `select pg_try_advisory_lock($1) as held,
  set_config('idle_session_timeout', $2, false), set_config('tcp_user_timeout', $2, false)`;

const readSql = (condition: string): string => `select t.member, t.lease_index::float8 as index, t.leader,
    t.current_since is not distinct from pg_postmaster_start_time() as "isCurrent",
    array(select ${leaseJsonSql} from pgquorum.lease l where ${condition}) as leases,
    (select ${sessionJsonSql} from pgquorum.lease_session s where s.id = $1) as session,
    case when t.index > $2 then json_build_object('index', t.index, 'nodes', array(
      select json_build_object('name', p.value -> 'name', 'member', p.value -> 'member', 'url', p.value -> 'url',
        'votes', p.value -> 'votes')
      from pgquorum.topology_part p where p.kind = 'nodes' and not (p.value ->> 'removed')::boolean
        and p.value ->> 'change' is distinct from 'lost'), 'changed', (
      select max((p.value ->> 'index')::bigint) from pgquorum.topology_part p where p.kind = 'nodes')) end as topology
  from pgquorum.topology t`;
const readNamed = { name: 'leases', text: readSql('l.resource = any ($3)') };
const readPage = {
  name: 'page of leases',
  text: readSql(
    'l.resource > $3 and l.resource >= $4 and starts_with(l.resource, $4) order by l.resource limit $5',
  ),
};

/**
 * Takes the advisory lock of each other lease session whose lock is free, and returns those sessions. A lock also
 * counts as free if its owner is a role that may not hold leases: any role can take an advisory lock, and must not
 * keep a dead session alive that way.
 */
const seizeSql = `select ${sessionJsonSql} as session from pgquorum.lease_session s
  where case when s.id = $1 then false when pg_try_advisory_lock_shared(s.id) then true
    else s.id in (select (l.classid::bigint << 32) | l.objid::bigint from pg_locks l
      join pg_stat_get_activity(null) a on a.pid = l.pid
      where l.locktype = 'advisory' and l.objsubid = 1 and l.granted and l.mode = 'ExclusiveLock'
        and l.database = (select d.oid from pg_database d where d.datname = current_database())
        and not has_table_privilege(a.usesysid, 'pgquorum.proposal', 'insert')) end`;

interface AddressedNodes {
  readonly index: number;
  readonly nodes: readonly (LeaseNode & { readonly url: string })[];
}

class PostgresLink implements LeaseLink {
  readonly #client: pg.Client;
  readonly #onNodes: (topology: AddressedNodes) => void;

  constructor(client: pg.Client, onNodes: (topology: AddressedNodes) => void) {
    this.#client = client;
    this.#onNodes = onNodes;
  }

  async hold(session: string, ttlMs: number): Promise<void> {
    const { rows } = await this.#client.query<{ held: boolean }>(holdSql, [session, ttlMs]);
    if (!rows[0]!.held)
      throw new PgquorumError('lock_lost', 'an earlier connection still has the lock of the session');
  }

  async read({ resources, page, session }: LeaseQuery, topologyIndex: number): Promise<Report> {
    const common = [session ?? null, topologyIndex];
    const { rows } = await runPrepared<Report & { topology: AddressedNodes | null }>(
      this.#client,
      page === undefined
        ? { ...readNamed, values: [...common, resources] }
        : { ...readPage, values: [...common, page.after, page.prefix, page.limit] },
    );
    const report = rows[0]!;
    if (report.topology !== null) this.#onNodes(report.topology);
    return report;
  }

  async propose(command: LeaseCommand): Promise<void> {
    await sendProposal(this.#client, randomId(), command);
  }

  async seize(own: string): Promise<SessionState[]> {
    const query = { name: 'seize', text: seizeSql, values: [own] };
    return (await runPrepared<{ session: SessionState }>(this.#client, query)).rows.map(
      ({ session }) => session,
    );
  }

  async letGo(sessions: readonly string[]): Promise<void> {
    await this.#client.query('select pg_advisory_unlock_shared(s.id) from unnest($1::bigint[]) s(id)', [
      sessions,
    ]);
  }

  close(): Promise<void> {
    return closeClient(this.#client);
  }
}
