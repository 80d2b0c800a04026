/**
 * Plays a history on nodes, each with its log, and on the edges between them. After each step that changes a key on a
 * node, the state of the node is compared with the simple model. At the end all edges are drained, and the guarantees
 * are checked on all nodes.
 */
import { conflictChange } from '#core/model/changes/conflict-record.ts';
import { hlcFromMs } from '#core/model/clocks/hlc.ts';
import { currentIncarnation } from '#core/model/crdt/state.ts';
import { isOperation } from '#core/model/versioning/merge.ts';
import type { Version } from '#core/model/versioning/version.ts';
import { dotText, type HlcValue } from '#core/model/clocks/dot.ts';
import type { NeededRow } from '#core/replication/apply/target/outcomes.ts';
import { noCounts } from './counts.ts';
import { checkEnd, checkKey, checkLeftOver, checkNeeded, checkSurvivors } from './checks.ts';
import { someOperations, type History, type Step, type Write } from './history.ts';
import { Ledger, merge, nothingKnown, settle, union, winnerOf, type ModelState } from './model.ts';
import { keyOf, type Fault, type Sent } from './message.ts';
import { Network, type Edge, type Logged } from './network.ts';
import { SimNode } from './node.ts';
import { Purging } from './purging.ts';
import { allWide, collection, writtenRow } from './rows.ts';
import { shortHlc, shownChange, shownOpen, shownWinner, startMs } from './shown.ts';
import { joinTransaction, lastOfEach, type WalEntry } from './wal.ts';

export class World {
  readonly ledger = new Ledger();
  readonly nodes: readonly SimNode[];
  readonly keys: readonly string[];
  readonly oneWriter: boolean;
  /** Losers that were closed by a write or a call, by key. At the end every node must have a record for them. */
  readonly closedByWrite = new Map<string, Set<string>>();
  readonly trace: string[] = [];
  /** Counts what happened, to check that histories cover the interesting cases. */
  readonly counts = noCounts();
  readonly network: Network;
  /** The writes of the lost node up to this counter were acknowledged, because another node had applied them. */
  acknowledged = 0;
  readonly #models: readonly Map<string, ModelState>[];
  readonly #purging: Purging;
  readonly #faults: ReadonlySet<Fault>;
  #nowMs = startMs;
  #delivered = 0;

  constructor(
    history: Pick<History, 'nodes' | 'keys' | 'oneWriter'>,
    faults: ReadonlySet<Fault> = new Set(),
  ) {
    this.nodes = Array.from({ length: history.nodes }, (_, at) => new SimNode(at + 1, faults));
    this.keys = Array.from({ length: history.keys }, (_, at) => `k${at}`);
    this.oneWriter = history.oneWriter;
    this.#models = this.nodes.map(() => new Map());
    this.#faults = faults;
    const network = (this.network = new Network(this, faults));
    this.#purging = new Purging(this.nodes, faults, {
      mergedCounter: (origin, holder) => network.appliedCounter(network.edge(origin, holder)!, 'purging'),
      isAway: (node) => !network.isReachable(node),
      exchange: (options) => network.exchange(options),
      trace: (line) => void this.trace.push(line),
    });
  }

  model(node: SimNode, key: string): ModelState {
    return this.#models[node.number - 1]!.get(key) ?? nothingKnown;
  }

  #setModel(node: SimNode, key: string, state: ModelState): void {
    this.#models[node.number - 1]!.set(key, state);
  }

  #node = (at: number): SimNode => this.nodes[at % this.nodes.length]!;
  #key = (at: number): string => this.keys[at % this.keys.length]!;
  #now = (node: SimNode): HlcValue => hlcFromMs(this.#nowMs + node.skewMs);
  /** The node that writes a key when a step names the node `at`. */
  #writer = (at: number, key: string): SimNode => this.#node(this.oneWriter ? this.keys.indexOf(key) : at);

  run(steps: readonly Step[]): void {
    for (const step of steps) this.step(step);
    this.trace.push('all links heal');
    this.network.away.clear();
    this.network.exchange({ unparks: true });
    this.#purging.finish();
    checkLeftOver(this);
    if (this.network.lost === null) return checkEnd(this);
    // The survivors copy from each other, because each may have other writes of the lost node.
    const edges = this.network.edges.filter((edge) => this.network.isUp(edge));
    for (const edge of [...edges, ...edges]) for (const key of this.keys) this.#repair(edge, key);
    checkSurvivors(this);
  }

  step(step: Step): void {
    switch (step.kind) {
      case 'time':
        this.#nowMs += step.ms;
        if (step.skewMs !== null) this.#node(step.node).skewMs = step.skewMs;
        this.trace.push(
          `time +${step.ms} ms` +
            (step.skewMs === null
              ? ''
              : `, clock of ${this.#node(step.node).number} off by ${step.skewMs} ms`),
        );
        return;
      case 'write':
        return this.#write(step.node, step.writes);
      case 'operate':
        return this.#write(step.node, [
          { key: step.key, deleted: false, request: null, operation: step.pick },
        ]);
      case 'restore':
      case 'resolve':
        return this.#call(step);
      case 'away': {
        const node = this.#node(step.node);
        const { away } = this.network;
        if (away.size > 0) away.clear();
        else away.add(node);
        this.trace.push(away.has(node) ? `node ${node.number} is cut off` : 'who was cut off is back');
        return;
      }
      case 'lose':
        return this.#lose(this.#node(step.node));
      case 'purge':
        return this.#purge(step);
      default:
        return this.#stepOfEdge(step);
    }
  }

  #stepOfEdge(step: Extract<Step, { readonly to: number }>): void {
    const { network } = this;
    const edge = network.edge(this.#node(step.from), this.#node(step.to));
    if (edge === undefined) return;
    if (step.kind === 'unpark') return network.unpark(edge, this.#node(step.first));
    if (!network.isUp(edge)) return;
    switch (step.kind) {
      case 'repair':
        return this.#repair(edge, this.#key(step.key));
      case 'capture':
        return network.capture(edge, step.count, step.reread);
      case 'deliver':
        return network.deliver(edge, step.count, step.waits ?? false);
      case 'overtake':
        network.capture(edge, Number.MAX_SAFE_INTEGER, 0);
        return network.deliver(edge, Number.MAX_SAFE_INTEGER, step.waits);
      case 'crash':
        return network.crash(edge, step);
    }
  }

  #lose(node: SimNode): void {
    const { network } = this;
    const edges = network.edges.filter(({ from }) => from === node);
    this.acknowledged = Math.max(...edges.map((edge) => network.appliedCounter(edge, 'quorum')));
    if (this.acknowledged > 0) this.counts.acknowledgedByLost += 1;
    network.lost = node;
    this.trace.push(`node ${node.number} is lost; its writes were acknowledged up to ${this.acknowledged}`);
  }

  #write(at: number, writes: readonly Write[]): void {
    const byNode = new Map<SimNode, WalEntry[]>();
    const twice =
      new Set(writes.map((write) => this.#key(write.key))).size < writes.length ||
      writes.some(({ move }) => move !== undefined);
    for (const write of writes) {
      const node = this.#writer(at, this.#key(write.key));
      if (node === this.network.lost) continue;
      const entries = this.#statement(node, twice ? { ...write, request: null } : write);
      if (entries.length > 0) byNode.set(node, [...(byNode.get(node) ?? []), ...entries]);
    }
    for (const [node, entries] of byNode) this.#commit(node, entries);
  }

  #statement(node: SimNode, write: Write): WalEntry[] {
    const key = this.#key(write.key);
    if (write.operation !== undefined) return this.#operate(node, key, write.operation);
    if (write.move !== undefined) return this.#move(node, key, write.move);
    const request =
      write.request === null ? null : `00000000-0000-4000-8000-0000000000${key.slice(1)}${write.request}`;
    // If the node remembers a request, the gateway answers it without a write. Deleting an absent key changes no row.
    if (request !== null && node.remembers(key, request)) return [];
    if (write.deleted && !node.rows.has(key)) return [];
    const { keeps, short } = write.wide ?? { keeps: 0, short: allWide };
    const name = `${key}.${this.ledger.of(key).size}`;
    const row = write.deleted ? null : writtenRow(name, node.rows.get(key), { keeps, short });
    return this.#localWrite(node, key, (now) => node.write(key, { row, request, now, keeps }));
  }

  /** Changes the key of a row. The WAL marks the wide values as unchanged, although the new key has never had them. */
  #move(node: SimNode, key: string, move: NonNullable<Write['move']>): WalEntry[] {
    const from = this.#key(move.from);
    const row = node.rows.get(from);
    if (from === key || row === undefined || this.#writer(node.number - 1, from) !== node) return [];
    this.counts.moves += 1;
    this.trace.push(`the row of ${from} moves to ${key}`);
    const remove = (gone: string): WalEntry[] =>
      this.#localWrite(node, gone, (now) => node.write(gone, { row: null, request: null, now }));
    return [
      ...(node.rows.has(key) && !move.atOnce ? remove(key) : []),
      ...this.#localWrite(node, key, (now) =>
        node.write(key, { row, request: null, now, keeps: allWide, movedFrom: from }),
      ),
      ...remove(from),
    ];
  }

  #operate(node: SimNode, key: string, pick: number): WalEntry[] {
    const operations = someOperations[pick % someOperations.length]!;
    const before = this.model(node, key);
    const done = node.operate(key, operations, this.#now(node));
    if (done === null) return [];
    this.counts.operations += 1;
    const incarnation = currentIncarnation(node.versions.get(key)!.version.crdt!);
    const operation = this.ledger.operate(
      key,
      { id: dotText(done.dot), operations, incarnation },
      before.known,
    );
    this.#setModel(node, key, { ...before, known: operation.history });
    this.trace.push(`operate ${key} at ${node.number}: ${operation.id} ${JSON.stringify(operations)}`);
    checkKey(this, node, key);
    return [done.entry];
  }

  #call(step: Step & { kind: 'restore' | 'resolve' }): void {
    const node = this.#node(step.node);
    const candidates = this.keys.flatMap((key) =>
      [...node.recordsOf(key).values()].map((record) => ({ key, record })),
    );
    const picked = candidates[step.pick % Math.max(1, candidates.length)];
    if (picked === undefined) return;
    const { key, record } = picked;
    if (node !== this.#writer(step.node, key) || node === this.network.lost) return;
    if (step.kind === 'resolve') {
      if (record.state !== 'open') return;
      this.counts.resolved += 1;
      this.trace.push(`resolve ${key} at ${node.number}`);
      this.#commit(
        node,
        this.#localWrite(node, key, (now) => node.resolve(key, now)),
      );
      return;
    }
    if (record.row === null) return;
    this.counts.restored += 1;
    this.trace.push(`restore ${key} ${dotText(record.loser.dot)} at ${node.number}`);
    this.#commit(
      node,
      this.#localWrite(node, key, (now) => node.restore(key, record, now)),
    );
  }

  #localWrite(node: SimNode, key: string, write: (now: HlcValue) => WalEntry[]): WalEntry[] {
    const before = this.model(node, key);
    const messages = write(this.#now(node));
    const { version } = node.versions.get(key)!;
    this.#count(key, version);
    const row = node.rows.get(key) ?? null;
    const insert = Object.hasOwn(version.crdt ?? {}, dotText(version.dot));
    const entry = this.ledger.add(key, { version, row, insert }, before.known);
    const losers = [...before.live].filter((id) => id !== winnerOf(this.ledger, key, before.live)?.id);
    this.#noteClosed(key, losers);
    const closed = new Set([...before.closed, ...losers]);
    this.#setModel(
      node,
      key,
      settle(this.ledger, key, {
        live: new Set([entry.id]),
        known: entry.history,
        heard: new Set([...before.heard, entry.id]),
        closed,
      }),
    );
    this.trace.push(
      `write ${key} at ${node.number}: ` +
        `${entry.id} (${row ?? 'delete'})${version.request === null ? '' : ` request ${version.request.at(-1)}`} ` +
        `hlc ${shortHlc(version)} having seen ${[...before.known].join(' ') || 'nothing'}`,
    );
    checkKey(this, node, key);
    return messages;
  }

  #count(key: string, version: Version): void {
    const others = [...this.ledger.of(key).values()].map((write) => write.version);
    this.counts.writes += 1;
    if (version.request !== null && others.some((other) => other.request === version.request))
      this.counts.repeats += 1;
    if (others.some((other) => other.hlc === version.hlc)) this.counts.equalHlcs += 1;
  }

  #noteClosed(key: string, losers: readonly string[]): void {
    this.closedByWrite.set(key, new Set([...(this.closedByWrite.get(key) ?? []), ...losers]));
    if (losers.length > 0) this.counts.closed += 1;
  }

  /** Appends a transaction to the log of the node, as the production code joins its WAL. */
  #commit(node: SimNode, entries: readonly WalEntry[]): void {
    const { changes } = joinTransaction(entries, this.#faults);
    const logged = lastOfEach(entries).map((entry): Logged => {
      if (entry.kind === 'conflict')
        return { sent: { change: conflictChange(entry.record), model: null }, wanted: null };
      const { key, version, seen } = entry;
      const wanted = { collection, key: [key], version, seen };
      const change = changes.find((candidate) => keyOf(candidate) === key);
      if (change === undefined) return { sent: null, wanted };
      if (change.kind === 'write' && change.delta !== undefined) this.counts.deltas += 1;
      const model: ModelState = {
        ...this.model(node, key),
        heard: new Set([dotText(version.dot)]),
        closed: new Set(),
      };
      // A write closes all conflict records of its key. If some are still open, the transaction had only CRDT
      // operations.
      return { sent: { change, model, omitsLosers: node.openRecords(key).length > 0 }, wanted };
    });
    this.network.append(node, logged);
  }

  /**
   * Applies changes in one transaction, and compares the target with the model. Returns the rows that the target must
   * fetch first, if any.
   */
  apply({ from, to }: Edge, sent: readonly Sent[]): readonly NeededRow[] {
    this.#delivered += 1;
    const lost = this.#faults.has('message-lost') && this.#delivered === 2;
    const { needed, published } = to.apply(sent.slice(lost ? 1 : 0).map(({ change }) => change));
    checkNeeded(this, to, needed);
    if (needed.length > 0) return needed;
    for (const entry of published) {
      this.counts.returned += 1;
      this.trace.push(
        `${entry.key} at ${to.number}: ${dotText(entry.record.loser.dot)} was purged and came again`,
      );
      this.#commit(to, [entry]);
    }
    for (const [key, list] of Map.groupBy(sent, ({ change }) => keyOf(change))) {
      this.#setModel(to, key, this.#merged(key, this.model(to, key), list));
      const open = to.openRecords(key);
      this.trace.push(
        `${from.number} -> ${to.number} ${key}: ${list.map(({ change }) => shownChange(change)).join(', ')} ` +
          `=> winner ${shownWinner(to, key)}, open ${shownOpen(open)}`,
      );
      if (open.length > 0) this.counts.conflicts += 1;
      if (open.some(({ loser }) => isOperation(loser))) this.counts.undone += 1;
      checkKey(this, to, key);
    }
    return [];
  }

  #merged(key: string, before: ModelState, list: readonly Sent[]): ModelState {
    let state: ModelState = {
      ...before,
      heard: list.reduce(
        (heard, { model }) => (model === null ? heard : union(heard, model.heard)),
        before.heard,
      ),
    };
    for (const { model, omitsLosers = false } of list)
      if (model !== null)
        state = merge(
          this.ledger,
          key,
          state,
          omitsLosers ? { ...model, live: union(model.live, state.live) } : model,
        );
    const closed = list.flatMap(({ change }) =>
      change.kind === 'conflict' && change.record.state !== 'open' ? [dotText(change.record.loser.dot)] : [],
    );
    return settle(this.ledger, key, { ...state, closed: new Set([...state.closed, ...closed]) });
  }

  #repair(edge: Edge, key: string): void {
    const { from } = edge;
    if (!from.versions.has(key)) return;
    this.trace.push(`repair of ${key}`);
    const change = { ...from.whole(key), requests: from.remembered(key) };
    this.apply(edge, [{ change, model: { ...this.model(from, key), closed: new Set() } }]);
  }

  #purge(step: Step & { kind: 'purge' }): void {
    if (step.key !== null) {
      if (step.synced) this.network.exchange({ unparks: step.leavesParked !== true });
      this.#write(step.node, [{ key: step.key, deleted: true, request: null }]);
    }
    this.counts.purged += this.#purging.step(step, this.#nowMs);
  }
}
