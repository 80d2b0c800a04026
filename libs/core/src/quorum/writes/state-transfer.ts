/**
 * Takes the states of keys from one source, and sends them to the replicas that lack them. The result is recorded on
 * each key: its new acks, and the obstacles. quorum-replicator.ts chooses the sources, and retries.
 *
 * Invariant: a state is sent only if it includes the key's write. So each replica that merges it has the write.
 */
import type { RoutedNode } from '../../nodes/index.ts';
import { keyText, type WriteChange } from '../../model/changes/change.ts';
import { covers } from '../../model/clocks/clock.ts';
import { dotText, sameDot } from '../../model/clocks/dot.ts';
import { everyReplica } from '../../model/consistency.ts';
import { hasCode } from '../../platform/errors/error.ts';
import type { Logger } from '../../platform/observability/logger.ts';
import { isKind, isNodeFailure } from '../../postgres/classify.ts';
import { within } from '../../postgres/deadline.ts';
import { expectAssigned, replicaLists } from '../replica/expected-topology.ts';
import type { Arrived } from '../replica/port.ts';
import { keyOf, type Unchanged } from '../replica/writes.ts';
import { classifyFailure, RowsNeeded } from '../../replication/index.ts';
import { enough, type Router } from '../routing/router.ts';
import {
  addAck,
  keysBelowLevel,
  type LevelContext,
  type Obstacle,
  type PendingKey,
} from './acknowledgement.ts';

export type TransferContext = Omit<LevelContext, 'onTimeout'>;

type StatesByKeyText = ReadonlyMap<string, WriteChange>;
type States = ReadonlyMap<PendingKey, WriteChange>;

/** `unchanged` names the values that a patch has not touched. They are sent only to a replica that asks for them. */
export type StateSource =
  /** The states that the commit on `node` has returned. If one is missing, all are read from that node. */
  | {
      readonly kind: 'commit';
      readonly node: RoutedNode;
      readonly unchanged: Unchanged | undefined;
      readonly states: StatesByKeyText;
    }
  /** The node that has just committed the writes. */
  | { readonly kind: 'coordinator'; readonly node: RoutedNode; readonly unchanged: Unchanged | undefined }
  /** A node that may have the writes. */
  | { readonly kind: 'replica'; readonly node: RoutedNode };

export class StateTransfer {
  readonly #router: Router;
  readonly #logger: Logger;
  readonly #context: TransferContext;
  readonly #source: StateSource;
  readonly #keys: readonly PendingKey[];
  /** The states with their unchanged values. They are read once, when the first replica asks for them. */
  #wholeStates: Promise<States> | undefined;

  constructor(
    parts: { readonly router: Router; readonly logger: Logger },
    context: TransferContext,
    source: StateSource,
    keys: readonly PendingKey[],
  ) {
    this.#router = parts.router;
    this.#logger = parts.logger;
    this.#context = context;
    this.#source = source;
    this.#keys = keys;
  }

  /** Resolves when the keys have reached their level, when all replicas have answered, or at the deadline. */
  async run(): Promise<void> {
    const source = this.#source;
    const states = await this.#loadStates(source.kind === 'replica' ? undefined : source.unchanged);
    for (const [key, { version, seen }] of states) {
      const hasOtherWinner = key.winners !== undefined && !sameDot(version.dot, key.dots[0]!);
      addAck(key, source.node.name, hasOtherWinner ? { version, seen: seen ?? version.clock } : null);
    }
    // Errors are ignored, because `acked` of each key shows which nodes have it.
    await within(this.#context.deadline, this.#sendToReplicas(states)).catch(() => undefined);
  }

  /** Leaves out a key if the source lacks its write. */
  async #loadStates(unchanged: Unchanged | undefined): Promise<States> {
    const available = this.#statesFromCommit() ?? (await this.#readStates(unchanged));
    const states = new Map<PendingKey, WriteChange>();
    for (const key of this.#keys) {
      const state = available.get(this.#textOf(key));
      if (state !== undefined && this.#includesWrite(state, key)) states.set(key, state);
    }
    return states;
  }

  #statesFromCommit(): StatesByKeyText | null {
    if (this.#source.kind !== 'commit') return null;
    const { states } = this.#source;
    const areComplete = this.#keys.every((key) => {
      const state = states.get(this.#textOf(key));
      return state !== undefined && namesRequest(state, key.request);
    });
    return areComplete ? states : null;
  }

  /** Returns an empty map if the states cannot be read. */
  async #readStates(unchanged: Unchanged | undefined): Promise<StatesByKeyText> {
    const { collection, deadline } = this.#context;
    const { node, kind } = this.#source;
    const keys = this.#keys;
    // A commit has checked the topology, and is on disk. Another node may have applied the writes without a flush.
    const hasCommitted = kind !== 'replica';
    try {
      return await this.#router.replicas.of(node).readStates({
        table: collection.table,
        keys: keys.map(({ id }) => keyOf(collection, id)),
        durable: new Set(hasCommitted ? keys.flatMap(({ dots }) => dots.map(dotText)) : []),
        deadline,
        expected: hasCommitted ? null : expectAssigned(collection, keys, this.#router.nodes),
        unchanged,
        request: keys[0]?.request,
      });
    } catch (cause) {
      for (const key of keys) recordFailure(key, node, cause);
      this.#logger.debug({ err: cause, node: node.name }, 'a write could not be read for its replication');
      return new Map();
    }
  }

  #includesWrite(state: WriteChange, { dots, request }: PendingKey): boolean {
    const seen = state.seen ?? state.version.clock;
    if (!dots.every((dot) => covers(seen, dot))) return false;
    // The state must name the request, unless it comes from the coordinator. If the coordinator does not remember the
    // request, a trigger has skipped the write, and no node remembers it.
    const isCoordinator = dots.some(
      ({ origin }) => this.#router.nodes.nameOf(origin) === this.#source.node.name,
    );
    return isCoordinator || namesRequest(state, request);
  }

  async #sendToReplicas(states: States): Promise<void> {
    const { collection, level } = this.#context;
    const { nodes } = this.#router;
    const keys = [...states.keys()];
    const targets: { readonly node: RoutedNode; readonly key: PendingKey }[] = [];
    for (const key of keys) {
      key.sets = replicaLists(collection, key.shard, nodes);
      const lacking = everyReplica(key.sets).filter((name) => !key.acked.has(name));
      const writable = lacking.flatMap((name) => nodes.byName(name) ?? []).filter((node) => node.takesWrites);
      if (writable.length < lacking.length) addObstacle(key, 'unavailable');
      targets.push(...writable.map((node) => ({ node, key })));
    }

    const deliveries: Promise<void>[] = [];
    for (const [node, targetsOfNode] of Map.groupBy(targets, (target) => target.node)) {
      const keysOfNode = targetsOfNode.map(({ key }) => key);
      if (keysBelowLevel(level, keysOfNode).length > 0)
        deliveries.push(this.#sendToNode(node, keysOfNode, states));
    }
    await enough(deliveries, () => keysBelowLevel(level, keys).length === 0);
  }

  async #sendToNode(node: RoutedNode, keys: readonly PendingKey[], states: States): Promise<void> {
    try {
      const arrived = await this.#mergeOnNode(node, keys, states);
      for (const key of keys) addAck(key, node.name, arrived.get(key));
    } catch (cause) {
      if (keys.length > 1 && classifyFailure(cause).kind === 'poison') {
        // Send the keys one by one, so that a row that the node can never accept does not block the others. Applying
        // the change log does the same.
        await Promise.all(keys.map((key) => this.#sendToNode(node, [key], states)));
        return;
      }
      for (const key of keys) recordFailure(key, node, cause);
      const about = { err: cause, node: node.name, collection: this.#context.collection.name };
      this.#logger.debug(about, 'a replica did not accept a write');
    }
  }

  /**
   * Merges the states in one transaction. A replica that needs the unchanged values gets them in a second call of its
   * own, so that it need not wait for another replica that does not answer.
   */
  async #mergeOnNode(node: RoutedNode, keys: readonly PendingKey[], states: States): Promise<Arrived> {
    const { collection, deadline } = this.#context;
    const wantingWinners = keys.filter(({ winners }) => winners !== undefined);
    const mergeStates = (statesByKey: States): Promise<Arrived> => {
      const changes = keys.map((key) => statesByKey.get(key)!);
      return this.#router.replicas.of(node).mergeStates(collection, changes, deadline, wantingWinners);
    };
    try {
      return await mergeStates(states);
    } catch (cause) {
      if (!(cause instanceof RowsNeeded)) throw cause;
      this.#wholeStates ??= this.#loadStates(undefined);
      const wholeStates = await this.#wholeStates;
      if (!keys.every((key) => wholeStates.has(key))) throw cause;
      return mergeStates(wholeStates);
    }
  }

  #textOf({ id }: PendingKey): string {
    return keyText(keyOf(this.#context.collection, id));
  }
}

/** Whether the state contains the request id, so that a node that merges the state can recognize a retry. */
function namesRequest({ version, losers, requests }: WriteChange, request: string | undefined): boolean {
  if (request === undefined) return true;
  const writes = [version, ...losers.map(({ loser }) => loser), ...requests];
  return writes.some((write) => write.request === request);
}

/** Records the failures that are worth a retry. */
function recordFailure(key: PendingKey, node: RoutedNode, cause: unknown): void {
  if (isNodeFailure(cause)) addObstacle(key, 'unavailable');
  if (isKind(cause, 'stale-map')) addObstacle(key, 'stale-map');
  if (hasCode(cause, 'table_busy')) {
    addObstacle(key, 'unavailable');
    key.locks ??= new Map();
    key.locks.set(node.name, cause);
  }
}

function addObstacle(key: PendingKey, obstacle: Obstacle): void {
  key.obstacles ??= new Set();
  key.obstacles.add(obstacle);
}
