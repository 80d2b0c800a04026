/**
 * Reconciles one node with the nodes, edges and shard maps of the topology. Writers and appliers lock the rows of
 * pgquorum.member and pgquorum.shard_role, so changing these rows may have to wait. For that reason, reconciling is a
 * separate step after the Raft log is applied. The proposer of a command reconciles the node at once. If that fails,
 * the replicator of the node does it later (ddl/reconcile-node.pg.ts). Both may do it at the same time, and neither
 * can go back to an older topology.
 */
import type pg from 'pg';
import { adoptEntries } from '../../tables/shard-map.pg.ts';
import { transactionWith } from '../../postgres/transaction.pg.ts';
import { adoptNumber } from './adopt.pg.ts';
import { retireNumbers } from './retire.pg.ts';
import { type Topology, collectionNamed, type TopologyNode } from '../topology.ts';
import { reconcileSources } from './sources.pg.ts';
import { storeTopology } from './tables.pg.ts';

export const reconcileConnection = {
  application: 'pgquorum topology',
  patience: 'brief',
  answerWithinMs: 60_000,
} as const;

/** The lock timeout is short, because new writers queue behind a statement that waits for a lock. */
const briefWait = { settings: { lock_timeout: '2s' } };

/** Throws SQLSTATE 55P03 if a long transaction is in the way. A node that was removed is left as it is. */
export async function reconcilePlacement(
  client: pg.Client,
  topology: Topology,
  member: number,
): Promise<void> {
  const self = topology.nodes.get(String(member));
  if (self === undefined || self.removed) return;
  await storeTopology(client, topology);
  if (self.role === 'witness') return;
  await adoptMembers(client, topology, self);
  await reconcileSources(client, topology, self.name);
  const { rows } = await client.query<{ collection: string; epoch: string }>(
    'select c.collection, c.epoch from pgquorum.reconciled c',
  );
  // A node that still has an earlier collection with the same name must not get the shard map of the new collection.
  const same = rows.filter(
    ({ collection, epoch }) => collectionNamed(topology, collection).epoch === Number(epoch),
  );
  await adoptEntries(
    client,
    self.name,
    same.flatMap(({ collection }) => collectionNamed(topology, collection).live?.map ?? []),
  );
  await client.query('update pgquorum.topology set placed = $1 where placed < $1', [topology.index]);
}

/** The rows of pgquorum.member for a node: one for each of its numbers. */
function memberRows({ name, zone, number, spare, former, change, removed }: TopologyNode): object[] {
  const unused = { name, zone, change: removed ? change : null };
  return [
    { name, zone, change, number, spare: false, retired: removed },
    ...(spare === null ? [] : [{ ...unused, number: spare, spare: true, retired: removed }]),
    ...former.map((old) => ({ ...unused, number: old, spare: false, retired: true })),
  ];
}

/**
 * Upserts the rows of pgquorum.member. The topology may lag behind the node, so this never makes a used node number
 * spare again, and never reactivates a retired number.
 */
const putMembersSql = `insert into pgquorum.member as m (number, name, zone, spare, retired, change)
  select * from jsonb_to_recordset($1::jsonb)
    as g(number smallint, name text, zone text, spare boolean, retired boolean, change text)
  on conflict (number) do update set zone = excluded.zone,
    spare = m.spare and excluded.spare, retired = m.retired or excluded.retired,
    change = case when m.retired and not excluded.retired then m.change else excluded.change end`;

export async function adoptMembers(client: pg.Client, topology: Topology, self: TopologyNode): Promise<void> {
  const nodes = [...topology.nodes.values()].filter(({ role }) => role !== 'witness');
  const index = Math.max(...nodes.map((node) => node.index));
  const isBehind = async (): Promise<{ number: number; members_index: string } | undefined> => {
    const { rows } = await client.query<{ number: number; members_index: string }>(
      'select n.number, n.members_index from pgquorum.node n where n.members_index < $1',
      [index],
    );
    return rows[0];
  };
  if ((await isBehind()) === undefined) return;
  for (const node of nodes)
    if (node !== self && !node.removed && node.former.length > 0) await adoptNumber(client, node);
  await transactionWith(client, briefWait, async () => {
    await client.query('lock table pgquorum.member_lock in exclusive mode');
    const own = await isBehind();
    if (own === undefined) return;
    for (const node of nodes)
      if (node.removed && node.index > Number(own.members_index)) await retireNumbers(client, node);
    // If the topology has another number for this node, skip the node's own rows. The identity check updates them
    // (identity.pg.ts).
    const isSure = own.number === self.number;
    const rows = nodes.filter(({ name }) => isSure || name !== self.name).flatMap(memberRows);
    const learners = nodes.flatMap(({ name, role, removed }) => (role === 'learner' && !removed ? name : []));
    await client.query(putMembersSql, [JSON.stringify(rows)]);
    await client.query(
      `update pgquorum.node set members_index = $1, zone = $2,
        spare = case when number = $3 and former is null then $4::smallint else spare end,
        learners = (
          select coalesce(jsonb_object_agg(l.name, coalesce(learners -> l.name, to_jsonb(clock_timestamp()))), '{}')
          from unnest($5::text[]) l (name))`,
      [index, self.zone, self.number, self.spare, learners],
    );
  });
}
