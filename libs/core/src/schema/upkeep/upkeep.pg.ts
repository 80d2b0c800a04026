/**
 * The loop `topology` of a replicator. It carries out on its node whatever the proposers could not: because the node
 * was down, a table was locked, or the proposer died. It also tells the cluster what only the node knows: that it has
 * joined, or has taken another number.
 */
import type pg from 'pg';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { type Turns, every } from '../../platform/turns.ts';
import { WorkChecks } from '../../postgres/work-checks.pg.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import { answered } from '../../postgres/answered.pg.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { hasCondition } from '../../postgres/sqlstate.ts';
import { catchUpCollections, type CatchUpOptions } from './catch-up.pg.ts';
import { carryingOut, carryOutPlacement } from '../../cluster/control/carry-out.pg.ts';
import { newestTopology, TopologyStore } from '../../cluster/control/store.pg.ts';
import { readTopology, readMemberStatus } from '../../cluster/control/tables.pg.ts';
import { type Topology, nodeNamed } from '../../cluster/topology/topology.ts';

export interface UpkeepOptions {
  readonly node: ClusterNode;
  readonly nodes: readonly ClusterNode[];
  /** Whether other nodes have a newer topology than this one. */
  readonly isBehind: () => boolean;
  readonly logger: Logger;
}

/** SQL: whether the topology lacks something that the node knows of itself. */
const hasNewsSql = `exists (select from pgquorum.node n, pgquorum.topology t, pgquorum.topology_part p
  where p.kind = 'nodes' and p.name = t.member::text and not (p.value ->> 'removed')::boolean and n.former is null
  and n.started = pg_postmaster_start_time()
  and ((p.value ->> 'number')::smallint <> n.number or p.value ->> 'joining' = 'copying' and n.joining_since is null))`;
const hasWorkSql = `(exists (select from pgquorum.topology t where t.carried_out < t.index) or ${hasNewsSql})`;

/** The pause while a collection cannot be brought up to date. */
const afterProblemMs = 2000;

/** Runs until the signal aborts or an error occurs. */
export async function runTopologyUpkeep(options: UpkeepOptions, turns: Turns): Promise<void> {
  const { node, isBehind } = options;
  await using checks = WorkChecks.on(node.address);
  const resting = new Map<string, number>();
  await every(turns, async () => {
    if (!isBehind() && !(await checks.isAny(hasWorkSql))) return;
    // A statement may have to rewrite a large table.
    const connection = { application: carryingOut.application, signal: turns.signal };
    const isDone = await withConnection(node.address, connection, (client) =>
      answered([{ node: node.address, client }], () => catchUp(client, options, resting)),
    );
    if (isDone) resting.clear();
    return isDone ? turns.everyMs : afterProblemMs;
  });
}

async function catchUp(
  client: pg.Client,
  { node, nodes, isBehind, logger }: UpkeepOptions,
  resting: Map<string, number>,
): Promise<boolean> {
  const topology = isBehind() ? await newestTopology(nodes) : await readTopology(client);
  const peers = nodes.filter(({ name }) => name !== node.name).map(({ address }) => address);
  const isDone = await carryOutAll(client, topology, { peers, logger, resting });
  if (isDone)
    await client.query('update pgquorum.topology set carried_out = $1 where carried_out < $1', [
      topology.index,
    ]);
  const { rows } = await client.query<{ news: boolean }>(`select ${hasNewsSql} as news`);
  if (rows[0]!.news) {
    await using store = new TopologyStore(nodes);
    await tellNews(store, client, await store.read());
  }
  return isDone;
}

/** Returns false if something has to wait. For a collection, the reason is in pgquorum.carried_out. */
export async function carryOutAll(
  client: pg.Client,
  topology: Topology,
  options: Omit<CatchUpOptions, 'node'>,
): Promise<boolean> {
  const status = await readMemberStatus(client);
  const self = topology.nodes.get(String(status?.member));
  if (self === undefined || self.removed) return true;
  const isPlaced = await carryOutPlacement(client, topology, self.member).then(
    () => true,
    (cause: unknown) => {
      if (!hasCondition(cause, 'lock_not_available')) throw cause;
      return false;
    },
  );
  return (await catchUpCollections(client, topology, { ...options, node: self.name })) && isPlaced;
}

/** Proposes what the topology does not know yet about the node of `client`. */
export async function tellNews(store: TopologyStore, client: pg.Client, topology: Topology): Promise<void> {
  const { rows } = await client.query<{ name: string; number: number; former: number[]; joined: boolean }>(
    `select n.name, n.number, n.joining_since is null as joined,
      array(select m.number from pgquorum.member m where m.name = n.name and m.retired and m.change is null) as former
    from pgquorum.node n where n.former is null and n.started = pg_postmaster_start_time()`,
  );
  if (rows[0] === undefined) return;
  const { name, number, former, joined } = rows[0];
  const known = nodeNamed(topology, name);
  if (known === undefined) return;
  if (known.number !== number && !known.former.includes(number))
    await store.decide({ kind: 'renumber-node', name, number, former });
  if (known.joining === 'copying' && joined) await store.decide({ kind: 'activate-node', name });
}
