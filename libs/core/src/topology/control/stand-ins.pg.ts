/**
 * A stand-in is a Raft member that this process runs for one decision, if too few replicators run to make a majority.
 * So an operator can create a collection or remove a node whenever most databases are up. A replicator that starts
 * meanwhile waits for the `control` lock of its node, as it would if another replicator held that lock.
 */
import type { NodeAddress } from '../../platform/config/settings.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import { isOutOfService } from '../../postgres/classify.ts';
import { deadlineIn, within } from '../../postgres/deadline.ts';
import { NodeLock } from '../../postgres/node-lock.pg.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { spreadTimeoutMs } from '../../postgres/timeouts.ts';
import { raftNodeDefaults } from '../../raft/raft-node-settings.ts';
import { type ControlSettings, ControlMember } from './member.pg.ts';
import { type ControlConnections } from './connections.pg.ts';

/** The Raft timers hardly matter for a stand-in: it asks for votes at once, and NOTIFY wakes it for each message. */
const settings: ControlSettings = {
  heartbeatIntervalMs: 100,
  electionTimeoutMinMs: 1500,
  electionTimeoutMaxMs: 2200,
  maxEntriesPerAppend: raftNodeDefaults.maxEntriesPerAppend,
  snapshotThreshold: raftNodeDefaults.snapshotThreshold,
};
const firstElectionMs = 200;
const withdrawnWithinMs = 1000;

export class StandIns {
  readonly #connections: ControlConnections;
  readonly #members = new Map<string, ControlMember>();
  #nodes: readonly NodeAddress[] = [];
  #campaigns = 0;
  #campaignAtMs = 0;

  /** The `control` locks of the nodes are taken on these connections, and are released when they close. */
  constructor(connections: ControlConnections) {
    this.#connections = connections;
  }

  get wereAsked(): boolean {
    return this.#nodes.length > 0;
  }

  /** Starts a stand-in for each of these nodes. Skips nodes whose member another process runs. */
  async standIn(nodes: readonly NodeAddress[]): Promise<void> {
    this.#nodes = [...new Set([...this.#nodes, ...nodes])];
    await awaitAll(nodes.filter(({ name }) => !this.#members.has(name)).map((node) => this.#start(node)));
  }

  async #start(node: NodeAddress): Promise<void> {
    const connections = this.#connections;
    try {
      if (!(await NodeLock.tryOn(await connections.on(node), 'control'))) return;
      // If most disks are full, it must still be possible to drop a collection. A decision needs little space.
      const member = await ControlMember.start({ node, connections, settings, endures: 'disk_full' });
      this.#members.set(node.name, member);
      member.ended.catch(() => this.#forget(node.name));
    } catch (cause) {
      await this.#forget(node.name);
      if (!isOutOfService(cause)) throw cause;
    }
  }

  #forget(name: string): Promise<void> {
    this.#members.delete(name);
    return this.#connections.close(name);
  }

  /** Lets one member after the other ask for votes, with growing pauses, until there is a leader. */
  elect(): void {
    const members = [...this.#members.values()].toSorted((a, b) => a.raft.id - b.raft.id);
    if (members.length === 0 || members.some(({ raft }) => raft.leaderId !== undefined)) return;
    if (monotonicMs() < this.#campaignAtMs) return;
    members[this.#campaigns % members.length]!.raft.campaign();
    this.#campaigns += 1;
    // Wait before the next campaign, because it would discard the votes that are still on their way for this campaign.
    const electionMs = spreadTimeoutMs(this.#nodes, 'election', firstElectionMs);
    this.#campaignAtMs = monotonicMs() + electionMs * this.#campaigns;
  }

  async stop(): Promise<void> {
    const leaders = this.#nodes.filter(({ name }) => this.#members.get(name)?.raft.isLeader === true);
    await Promise.all([...this.#members.values()].map((member) => member.stop()));
    this.#members.clear();
    await Promise.all(leaders.map((node) => this.#clearLeader(node)));
  }

  /** Otherwise the next member of the node would seem to lead, from taking the lock until its first report. */
  async #clearLeader(node: NodeAddress): Promise<void> {
    const withdrawn = this.#connections.ifOpen(node)?.query('update pgquorum.topology set leader = null');
    // A failure must not fail the decision. The first report of the next member corrects the row too.
    if (withdrawn !== undefined)
      await within(deadlineIn(withdrawnWithinMs), withdrawn).catch(() => undefined);
  }
}
