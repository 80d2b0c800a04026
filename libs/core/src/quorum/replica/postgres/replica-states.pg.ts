/**
 * Brings one node's writes of some keys to other nodes, for writes and reads at consistency levels above ONE. Either it
 * waits until the change log has done so (arrivals.pg.ts), or it copies the whole states of the keys: row, version and
 * open conflicts.
 *
 * A state is read in one snapshot. It leaves its node only when it is on disk there, and when the node's identity has
 * been confirmed. The reasons are in changelog/wal/reread.pg.ts and changelog/wal/confirmed.pg.ts.
 */
import type pg from 'pg';
import {
  confirmedSql,
  isReadOutdated,
  OriginCatalog,
  readStates,
  type PublishedCollection,
} from '../../../changelog/index.pg.ts';
import type { Node, Nodes } from '../../../nodes/index.pg.ts';
import { roundTripTo } from '../../../nodes/index.ts';
import type { CollectionRow } from '../../../tables/catalog.pg.ts';
import { statement } from '../../../tables/write-statements.ts';
import type { WriteChange } from '../../../model/changes/change.ts';
import { dotText, type NodeNumber } from '../../../model/clocks/dot.ts';
import { backoffMs } from '../../../platform/backoff.ts';
import { PgquorumError } from '../../../platform/errors/error.ts';
import { retry, until } from '../../../platform/loops.ts';
import type { Logger } from '../../../platform/observability/logger.ts';
import { monotonicMs } from '../../../platform/runtime.ts';
import { timeOver, type Deadline } from '../../../postgres/deadline.ts';
import { waitFlushed } from '../../../postgres/flush.pg.ts';
import { hasCondition } from '../../../postgres/sqlstate.ts';
import { expectAssigned } from '../expected-topology.ts';
import { LogLatency } from '../log-latency.ts';
import type { StatesWanted, Arrived, AwaitedKey, AwaitedWrites, Patient } from '../port.ts';
import { ApplySessions } from './apply-sessions.pg.ts';
import { ArrivalWatcher, findWrites } from './arrivals.pg.ts';
import { deltaOf, withoutUnchanged } from './patch-delta.ts';
import { StateDelivery } from './state-delivery.pg.ts';
import { readExpecting } from './topology-check.pg.ts';
import { run } from './write-rows.pg.ts';

const confirmedBackoff = { firstMs: 50, maxMs: 400 };
const definitionTries = 3;

interface Confirmation {
  readonly confirmed: boolean;
  readonly number: NodeNumber;
}
const confirmedStatement = statement(`select ${confirmedSql} as confirmed, n.number from pgquorum.node n`);

export interface ReplicaStatesOptions {
  readonly nodes: Nodes;
  /** The most sessions that send states to one node. */
  readonly sessionsMax: number;
  readonly logger: Logger;
}

/** The sessions and queues that deliver states to one node. */
interface Link {
  readonly sessions: ApplySessions;
  readonly delivery: StateDelivery;
  readonly arrivals: ArrivalWatcher;
  /** How fast the change log of each other node is. */
  readonly latencies: Map<Node, LogLatency>;
}

/** Closes the sessions before the delivery. Otherwise `delivery.close` could wait for a server that does not answer. */
async function closeLink({ sessions, delivery, arrivals }: Link): Promise<void> {
  arrivals.close();
  await sessions.close();
  await delivery.close();
  await sessions.close();
}

export class ReplicaStates {
  readonly #options: ReplicaStatesOptions;
  readonly #links = new Map<Node, Link>();
  /** Checks of the node's identity that were not sent yet. */
  readonly #confirming = new WeakMap<Node, Promise<NodeNumber | null>>();
  readonly #known = new WeakMap<Node, Map<string, PublishedCollection>>();

  constructor(options: ReplicaStatesOptions) {
    this.#options = options;
    options.nodes.onChange(() => this.#forgetRemoved());
  }

  /**
   * Resolves when the change log has brought writes of `source` to the node, and the node has them on disk. Keys that
   * are not in the result have to be sent. The result is reliable only if the identity of `source` is confirmed
   * (`confirmedNumber`). Otherwise `source` may have been restored, and have used the same dot for two writes.
   */
  arrived(node: Node, source: Node, writes: AwaitedWrites, patient?: Patient): Promise<Arrived> {
    return this.#linkTo(node).arrivals.wait(writes, this.latencyOf(source, node), patient);
  }

  latencyOf(source: Node, node: Node): LogLatency {
    const { latencies } = this.#linkTo(node);
    let latency = latencies.get(source);
    if (latency === undefined) latencies.set(source, (latency = new LogLatency(() => roundTripTo(node))));
    return latency;
  }

  /**
   * Resolves when the node has merged the states and has them on disk. Does not wait for a locked table. Throws
   * RowsNeeded if the node lacks values that a state has left out. Returns the node's winners of the keys `asked`.
   */
  async send(
    node: Node,
    collection: CollectionRow,
    states: readonly WriteChange[],
    deadline: Deadline,
    asked: readonly AwaitedKey[] = [],
  ): Promise<Arrived> {
    const use = { collection: collection.name, access: 'write' } as const;
    await node.locks.checkKnown(use, deadline);
    const expected = expectAssigned(collection, states, this.#options.nodes);
    const { delivery, latencies } = this.#linkTo(node);
    const beganMs = monotonicMs();
    let arrived: Arrived = new Map();
    const readWinners = async (client: pg.ClientBase): Promise<void> => {
      arrived = await findWrites(client, collection.table, asked);
    };
    await delivery.send({
      changes: states,
      expected,
      deadline,
      onLock: () => node.locks.check(use, deadline),
      read: asked.length > 0 ? readWinners : undefined,
    });
    for (const latency of latencies.values()) latency.sent(monotonicMs() - beganMs);
    return arrived;
  }

  #linkTo(node: Node): Link {
    let link = this.#links.get(node);
    if (link === undefined) {
      const { nodes, sessionsMax, logger } = this.#options;
      const target = node.address;
      const sessions = new ApplySessions({
        target,
        sessionsMax,
        application: 'pgquorum gateway replication',
        whenLost: (cut) => node.whenLost(cut),
      });
      link = {
        sessions,
        delivery: new StateDelivery({
          target,
          sessions,
          sessionsMax,
          logger,
          onLost: () => node.noticeLoss(),
        }),
        arrivals: new ArrivalWatcher({ node, nodes, logger }),
        latencies: new Map(),
      };
      this.#links.set(node, link);
    }
    return link;
  }

  #forgetRemoved(): void {
    for (const [node, link] of this.#links)
      if (!this.#options.nodes.all.includes(node)) {
        this.#links.delete(node);
        void closeLink(link);
      }
  }

  async close(): Promise<void> {
    await Promise.all([...this.#links.values()].map(closeLink));
  }

  /**
   * Returns the states by the text of their key. Leaves out keys that never had a version on that node, and keys whose
   * row was changed without the triggers.
   */
  async read(node: Node, wanted: StatesWanted): Promise<Map<string, WriteChange>> {
    const { deadline, table } = wanted;
    const use = { collection: table.collection, access: 'read' } as const;
    // Releases the connection during a pause, for other requests.
    const read = await until(() => node.read(use, deadline, (client) => this.#readOn(client, node, wanted)), {
      everyMs: (pauses) => backoffMs(confirmedBackoff, pauses),
      deadline,
      reserveMs: 0,
    });
    if (read === null) throw timeOver(deadline);
    return read;
  }

  /**
   * Reads on the connection that is writing the keys: the queries are sent together with the statements before them.
   * Returns null if the states must be read again.
   */
  readOn(client: pg.PoolClient, node: Node, wanted: StatesWanted): Promise<Map<string, WriteChange> | null> {
    return this.#readOn(client, node, wanted).catch(() => null); // the next read reports the cause
  }

  /**
   * Reads, inside a transaction, what that transaction has written. The states must not leave the process before the
   * transaction is on disk. Returns null if the node's identity is not confirmed.
   */
  readUncommitted(
    client: pg.PoolClient,
    node: Node,
    wanted: Pick<StatesWanted, 'table' | 'keys' | 'deadline'>,
  ): Promise<Map<string, WriteChange> | null> {
    return this.#readOn(client, node, { ...wanted, durable: 'all', expected: null }).catch(
      (cause: unknown) => {
        // The table has changed. The first attempt has aborted the transaction, so the retry fails with this error.
        if (hasCondition(cause, 'in_failed_sql_transaction')) return null;
        throw cause;
      },
    );
  }

  /**
   * Returns the number of the node if its identity is confirmed, otherwise null. The dot of a write that the node has
   * committed under a confirmed number is unique. Requests that ask at the same time share the query.
   */
  confirmedNumber(node: Node, { atMs, timeoutMs }: Deadline): Promise<NodeNumber | null> {
    const waiting = this.#confirming.get(node);
    if (waiting !== undefined) return waiting;
    const isSent = (): boolean => this.#confirming.delete(node);
    const asked = node.run({ atMs, timeoutMs }, async (client) => {
      isSent();
      const { rows } = await run<Confirmation>(client, confirmedStatement, []);
      return rows[0]!.confirmed ? rows[0]!.number : null;
    });
    this.#confirming.set(node, asked);
    // If no connection was available, the query was never sent.
    asked.catch(isSent);
    return asked;
  }

  /** Returns null until the node's identity is confirmed. */
  async #readOn(
    client: pg.PoolClient,
    node: Node,
    wanted: StatesWanted,
  ): Promise<Map<string, WriteChange> | null> {
    const { table, keys, durable, expected, unchanged, request } = wanted;
    const attempt = async (): Promise<Map<string, WriteChange> | null> => {
      const source = await this.#sourceOf(client, node, table.collection);
      const read = unchanged === undefined ? source : withoutUnchanged(source, unchanged);
      try {
        const [found, { rows }] = await readExpecting(client, expected, () => [
          readStates(client, read, keys, {
            requests: 'latest',
            request,
            nameOf: (text) => statement(text).name,
          }),
          run<Confirmation>(client, confirmedStatement, []),
        ]);
        if (!rows[0]!.confirmed) return null;
        const states = withRows(found, read);
        if (unchanged !== undefined)
          for (const [key, state] of states) {
            const delta = deltaOf(state, source.image, unchanged);
            if (delta === null) return await this.#readOn(client, node, { ...wanted, unchanged: undefined });
            states.set(key, delta);
          }
        if (durable !== 'all' && ![...states.values()].every((state) => isDurable(state, durable)))
          await waitFlushed(client);
        return states;
      } catch (cause) {
        if (isReadOutdated(cause)) this.#known.get(node)?.delete(table.collection);
        throw cause;
      }
    };
    return retry(attempt, { on: isReadOutdated, attempts: definitionTries });
  }

  async #sourceOf(client: pg.PoolClient, node: Node, collection: string): Promise<PublishedCollection> {
    let ofNode = this.#known.get(node);
    if (ofNode === undefined) this.#known.set(node, (ofNode = new Map()));
    const known = ofNode.get(collection);
    if (known !== undefined) return known;
    const catalog = new OriginCatalog(client);
    await catalog.reload();
    const source = catalog.find(collection);
    if (source === undefined) throw new PgquorumError('collection_not_found', `collection ${collection}`);
    ofNode.set(collection, source);
    return source;
  }
}

/**
 * Whether a state is known to be on disk. Its dot alone does not show that, because an operation on CRDT fields keeps
 * the dot of the version. So the state may contain a later operation of the same node that is not on disk yet. In that
 * case `seen` has a higher counter than the dot. Writes of other nodes were on disk there before they were sent.
 */
function isDurable({ version: { dot, clock }, seen }: WriteChange, durable: ReadonlySet<string>): boolean {
  return durable.has(dotText(dot)) && (seen ?? clock)[dot.origin as number] === dot.counter;
}

function withRows(
  states: Map<string, WriteChange>,
  { image }: PublishedCollection,
): Map<string, WriteChange> {
  for (const [key, { row }] of states)
    if (row !== null && image.columns.some((column, at) => column.isKey && row.values[at] === null))
      states.delete(key);
  return states;
}
