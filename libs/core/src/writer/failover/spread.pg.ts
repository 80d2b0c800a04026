/**
 * The open writer copies the last schema changes and writes of a failed node to the nodes that lack them. Anti-entropy
 * would wait for its return. So would the edges from the writer, at such a schema change, and then no commit would get
 * its majority.
 */
import type pg from 'pg';
import { downNodes, followedNumber } from '../../topology/index.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import type { ClusterNode } from '../../postgres/cluster-node.ts';
import { readSchemaNumber, runMissedSchemaChanges } from '../../replication/index.pg.ts';
import { compareEach, countedPeers, mergeInto, type PositionContext } from './positions.pg.ts';
import { usualPauseMs, type Tasks } from './tasks.ts';

const task = 'copy the last writes';

/** It lasts as long as one epoch of the lease. */
export class Spread {
  readonly #tasks: Tasks;
  /** The copy begins again when this changes: the last schema change, and which nodes are up or have failed. */
  #state = { text: '', up: [] as string[], isDone: false };
  #isDue: boolean;

  /** `isDue`: an earlier writer cannot send its last changes itself. */
  constructor(tasks: Tasks, isDue: boolean) {
    this.#tasks = tasks;
    this.#isDue = isDue;
  }

  async poll(context: Omit<PositionContext, 'signal'>, client: pg.Client): Promise<void> {
    const up = context.nodes.map(({ name }) => name).filter(context.isUp);
    if (this.#tasks.names.includes(task)) {
      // Without the node that has returned, a comparison would copy its new writes ahead of their transactions.
      if (up.some((name) => !this.#state.up.includes(name))) this.#tasks.reset(task);
      return;
    }
    // One lost probe is not enough: the node's own log brings a schema change in order with its rows.
    const failed = downNodes(context.topology).filter((name) => !up.includes(name));
    const number = failed.length > 0 ? await readSchemaNumber(client) : 0;
    const text = JSON.stringify([number, failed, up]);
    if (text !== this.#state.text) {
      this.#state = { text, up, isDone: number === 0 && !this.#isDue };
      this.#tasks.reset(task);
    }
    const state = this.#state;
    const work = async (signal: AbortSignal): Promise<void> => {
      this.#isDue ||= await hasUndeliveredChange({ ...context, signal }, failed);
      if (this.#isDue) await spreadWrites({ ...context, signal });
      this.#isDue = false;
      state.isDone = true;
    };
    // It may compare all tables, so its pauses grow. Anti-entropy makes the copy in the end.
    if (!state.isDone)
      this.#tasks.start({ name: task, work, pauseMs: (failingMs) => failingMs + usualPauseMs });
  }
}

/** Whether this node has a schema change of a failed node, and a node that is up lacks it. */
async function hasUndeliveredChange(context: PositionContext, failed: readonly string[]): Promise<boolean> {
  const { node, connections, isUp } = context;
  const peers = countedPeers(context).filter(({ name }) => isUp(name));
  const numbers = await awaitAll(peers.map(({ address }) => connections.on(address).then(readSchemaNumber)));
  const sql = 'select from pgquorum.schema_change s where s.number > any ($1) and s.node = any ($2) limit 1';
  const own = await connections.on(node.address);
  return (await own.query(sql, [numbers, failed])).rowCount === 1;
}

async function spreadWrites(context: PositionContext): Promise<void> {
  const { node, connections, isUp } = context;
  const peers = countedPeers(context).filter(({ name }) => isUp(name));
  const last = await readSchemaNumber(await connections.on(node.address));
  await awaitAll(peers.map((target) => bringSchema(context, { origin: node, target })));
  await compareEach(context, { nodes: [node, ...peers] }, (pass) => pass.compare());
  if (followedNumber(context.topology) < last)
    throw new PgquorumError('not_ready', `the topology may still lack the tables of schema change ${last}`);
}

/** Runs on the target the schema changes that only the origin has. If this throws, another call may get further. */
export async function bringSchema(
  context: PositionContext,
  { origin, target }: Readonly<Record<'origin' | 'target', ClusterNode>>,
): Promise<void> {
  const { nodes, connections, isUp } = context;
  const control = await connections.on(target.address);
  const last = await readSchemaNumber(await connections.on(origin.address));
  if ((await readSchemaNumber(control)) >= last) return;
  const away = nodes.map(({ name }) => name).filter((name) => !isUp(name));
  try {
    await runMissedSchemaChanges({ ...context, origin, target, control, away }, last);
  } catch (cause) {
    // A statement such as `set not null` may need the rows that were written before it.
    await mergeInto(context, { target, sources: [origin] });
    throw cause;
  }
}
