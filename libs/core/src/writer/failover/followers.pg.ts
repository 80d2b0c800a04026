/**
 * The writer also runs the locking transactions, and writes each leased collection that every node holds. These are its
 * followers. It opens each in a task of its own, so a large collection delays neither the others nor the SQL port.
 */
import type pg from 'pg';
import type { Lease } from '../../topology/index.ts';
import { groupText, writerLease } from '../../tables/writers.ts';
import { followerGroups, revisionText, shardsOf, type LeaseGroup } from '../rules/desired.ts';
import { openShards } from './handover.pg.ts';
import type { PositionContext } from './positions.pg.ts';
import type { Tasks } from './tasks.ts';

/** Each opening takes connections. */
const tasksMax = 5;
/** With a `groupText`, this is the name of the task that opens the group. */
const opening = 'open ';

const isHandedSql = 'select from pgquorum.writer_note w where w.generation = $1 and $2 = any (w.handed)';
const closeSql = 'delete from pgquorum.shard_writer o where o.collection = $1 and o.resource = $2';

/** It lasts as long as one epoch of the lease. */
export class Followers {
  readonly #tasks: Tasks;
  /** The connection of the loop. It keeps the statement that opens a group before the one that closes the writer. */
  readonly #client: pg.Client;
  /** The groups whose acknowledged writes the node has, by their `groupText`. */
  readonly #groups = new Map<string, { readonly name: string; isOpen: boolean }>();

  constructor(tasks: Tasks, client: pg.Client) {
    this.#tasks = tasks;
    this.#client = client;
  }

  get areOpening(): boolean {
    return this.#tasks.names.some((name) => name.startsWith(opening));
  }

  has(group: LeaseGroup): boolean {
    return this.#groups.has(groupText(group));
  }

  noteClosed(): void {
    for (const group of this.#groups.values()) group.isOpen = false;
  }

  /** Closes the groups that no longer follow the writer, and begins to open the others for which `mayOpen` holds. */
  async reconcile(
    context: Omit<PositionContext, 'signal'>,
    lease: Lease,
    mayOpen: (group: LeaseGroup) => boolean,
  ): Promise<void> {
    const wanted = new Map(followerGroups(context.topology).map((group) => [groupText(group), group]));
    for (const name of this.#tasks.names)
      if (name.startsWith(opening) && !wanted.has(name.slice(opening.length))) this.#tasks.reset(name);
    for (const [text, { name }] of this.#groups) {
      if (wanted.has(text)) continue;
      this.#groups.delete(text);
      await this.#client.query(closeSql, [name, writerLease]);
    }
    for (const [text, group] of wanted) {
      if (this.#groups.get(text)?.isOpen === true || !mayOpen(group)) continue;
      if (group.kind === 'writes' && this.#tasks.names.length >= tasksMax) continue;
      this.#tasks.start({
        name: opening + text,
        work: (signal) => this.#open({ ...context, signal }, lease, group),
      });
    }
  }

  async #open(context: PositionContext, lease: Lease, group: LeaseGroup): Promise<void> {
    const { node, nodes, canServe } = context;
    const handed = await this.#client.query(isHandedSql, [lease.generation!.epoch, revisionText(group)]);
    const sources = nodes.filter(({ name }) => name !== node.name && canServe(name, group.collections));
    const hasWrites = this.has(group) || handed.rows.length > 0;
    const shards = shardsOf(group).map((shard) => ({ shard, lease, hasWrites }));
    await openShards({ ...context, group }, shards, { sources, client: this.#client });
    this.#groups.set(groupText(group), { name: group.name, isOpen: true });
  }
}
