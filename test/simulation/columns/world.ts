/**
 * Plays one history (history.ts) of one row, and checks the result (checks.ts). Edges deliver late and in batches. A
 * gateway is modelled only by its effects: its writes have request ids, it sends states directly, and it may repeat a
 * request on another node. requests/ runs the real code of gateways.
 */
import { ContendedRows } from '#features/embedding/embedders/contended.ts';
import type { ConflictRecord, DataChange } from '#core/model/changes/change.ts';
import { covers } from '#core/model/clocks/clock.ts';
import { dotText, type NodeNumber } from '#core/model/clocks/dot.ts';
import { hlcFromMs } from '#core/model/clocks/hlc.ts';
import { printConfiguration, shrink, type Feature } from '../../harness/draw.ts';
import { Prng } from '../prng.ts';
import { fewerSteps, ruleOf } from '../shrink.ts';
import { foreignEmbeddings, shown, startUnit, violationsOf, type UserWrite } from './checks.ts';
import { restricted, type History, type Step } from './history.ts';
import { embeddingOf, MergingNode, namedColumns, type Row, type Statement } from './node.ts';

export class MergingWorld {
  readonly counts = {
    merges: 0,
    fetches: 0,
    restores: 0,
    deletes: 0,
    conflicts: 0,
    embeddings: 0,
    repeats: 0,
  };
  readonly #steps: readonly Step[];
  readonly #features: readonly Feature[];
  readonly #nodes: MergingNode[];
  readonly #trace: string[] | undefined;
  /** How many transactions of a log a node has applied, by `<from> <to>`. */
  readonly #applied = new Map<string, number>();
  readonly #violations: string[] = [];
  readonly #forgotten: ConflictRecord[] = [];
  readonly #contended = new ContendedRows();
  #snapshot: (Pick<MergingNode, 'stored' | 'records' | 'requests'> & { readonly node: MergingNode }) | null =
    null;
  #writes: UserWrite[] = [];
  #isPartitioned = false;
  #nowMs = 1_000_000;
  #names = 0;
  #increments = 0;
  #numbers: number;

  /** `trace` receives a line for each event. */
  constructor({ configuration, nodes, steps }: History, trace?: string[]) {
    this.#steps = steps;
    this.#features = configuration.tables[0]!.features;
    this.#numbers = nodes;
    this.#nodes = Array.from({ length: nodes }, (_, at) => new MergingNode(at + 1, this.#features));
    this.#trace = trace;
  }

  /** Plays the history, and returns its violations. */
  run(): string[] {
    const nodes = this.#nodes;
    for (const step of this.#steps) this.#step(step);
    this.#isPartitioned = false;
    this.#drain();
    this.counts.merges = nodes.reduce((sum, { merges }) => sum + merges, 0);
    this.counts.conflicts = nodes[0]!.records.size;
    const outcome = { features: this.#features, nodes, writes: this.#writes, forgotten: this.#forgotten };
    this.#violations.push(...violationsOf(outcome));
    if (this.#violations.length === 0 && this.#features.includes('embedder')) this.#embedBusyRow();
    return this.#violations;
  }

  #step({ kind, seed }: Step): unknown {
    const random = new Prng(seed);
    const others = [...this.#nodes];
    const node = others.splice(random.below(others.length), 1)[0]!;
    const other = others[random.below(others.length)]!;
    const request = `00000000-0000-4000-8000-${String(seed).padStart(12, '0')}`;
    this.#nowMs += random.below(3);
    switch (kind) {
      case 'sql':
      case 'port':
      case 'transactions': {
        const hasLock = kind === 'transactions' && random.chance(20);
        const values = this.#newValues(random, 17);
        return this.#update(node, other, {
          values,
          amount: random.chance(75) ? this.#newAmount() : 0n,
          hasLock,
        });
      }
      case 'triggers':
        return this.#update(node, other, { values: {}, amount: this.#newAmount(), request });
      case 'patches':
      case 'upserts': {
        const values = kind === 'upserts' && random.chance(30) ? this.#newRow() : this.#newValues(random, 35);
        this.#update(node, other, { values, request });
        return random.chance(30) && this.#send([node], other, [node.whole()]);
      }
      case 'reinserts':
        if (node.row !== null) this.#write(node, { values: null });
        return random.chance(60) && this.#write(node, { values: this.#newRow() });
      case 'embedder':
        return this.#embed(node);
      case 'repeat':
        return this.#repeat(node);
      case 'deliver':
        return this.#deliver(other, node, random.between(1, 4));
      case 'copy':
        return this.#send(random.chance(50) ? others : [other], node);
      case 'rewind':
        return this.#applied.set(this.#edge(other, node), 0);
      case 'partition':
        return (this.#isPartitioned = !this.#isPartitioned);
      case 'restore':
        return this.#snapshotOrRestore(node, random);
      case 'clock ahead':
      case 'clock back':
        node.skewMs = node.skewMs === 0 ? random.below(10_000) * (kind === 'clock ahead' ? 1 : -1) : 0;
        return this.#trace?.push(`the clock of ${node.number} is off by ${node.skewMs} ms`);
    }
  }

  #newValues(random: Prng, percent: number): Partial<Row> {
    const name = `w${(this.#names += 1)}`;
    return Object.fromEntries(
      namedColumns.filter(() => random.chance(percent)).map((column) => [column, name]),
    );
  }

  #newRow(): Partial<Row> {
    const name = `w${(this.#names += 1)}`;
    return {
      left: name,
      right: name,
      plain: name,
      text: name,
      count: String(startUnit * BigInt(this.#names)),
    };
  }

  #newAmount(): bigint {
    return this.#features.includes('counters') ? 1n << BigInt(this.#increments++) : 0n;
  }

  /** If the node lacks the row, the writer waits for the changes of a peer. If that does not help, it inserts. */
  #update(node: MergingNode, peer: MergingNode, statement: Statement): void {
    if (node.row === null) this.#deliver(peer, node, Infinity);
    this.#write(node, node.row === null ? { ...statement, values: this.#newRow(), amount: 0n } : statement);
  }

  #write(node: MergingNode, statement: Statement): void {
    const before = node.row;
    const version = node.write(statement, hlcFromMs(this.#nowMs + node.skewMs));
    this.#writes.push({ ...statement, version, before, after: node.row });
    const { values, amount, request, hasLock } = statement;
    if (values === null) this.counts.deletes += 1;
    this.#trace?.push(
      [
        `${dotText(version.dot)} at ${this.#nowMs + node.skewMs}`,
        values === null ? 'deletes' : before === null ? 'inserts' : `sets (${Object.keys(values).join()})`,
        amount && `adds ${amount}`,
        request && `for request ${request.slice(-4)}`,
        hasLock && 'with a lock',
        shown(node),
      ]
        .filter(Boolean)
        .join(' '),
    );
  }

  /** A gateway repeats its last upsert or patch on a node that knows no attempt of it. */
  #repeat(node: MergingNode): void {
    const last = this.#writes.findLast(({ request, amount }) => request !== undefined && !amount);
    if (last === undefined || (node.row === null && last.before !== null)) return;
    const attempts = this.#writes.filter(({ request }) => request === last.request);
    if (attempts.some(({ version }) => covers(node.stored?.seen ?? {}, version.dot))) return;
    this.counts.repeats += 1;
    this.#write(node, last);
  }

  #embed(node: MergingNode): boolean {
    if (!node.embed()) return false;
    const digest = embeddingOf(node.row!);
    const attempt = { key: 'k', digest, embedding: Buffer.from(digest), result: 'written' } as const;
    if (this.#contended.offersAfter('embedding', [attempt], this.#nowMs).length > 0)
      for (const peer of this.#isPartitioned ? [node] : this.#nodes) peer.offer = digest;
    this.counts.embeddings += 1;
    this.#trace?.push(`${node.number} embeds: ${shown(node)}`);
    return true;
  }

  /** The row must get its embedding although the other nodes update another column during each attempt. */
  #embedBusyRow(): void {
    const waits = (): boolean => this.#nodes.some(({ row }) => row?.embedding === null);
    for (let attempt = 0; attempt < 3 && waits(); attempt++) {
      this.#nowMs += 2000;
      const embedder = this.#nodes.find((node) => this.#embed(node));
      for (const node of this.#nodes.filter((peer) => peer !== embedder && peer.row !== null)) {
        const amount = this.#newAmount();
        this.#write(node, { values: amount === 0n ? { plain: `w${(this.#names += 1)}` } : {}, amount });
      }
      this.#drain();
    }
    if (waits()) this.#violations.push('no starved embedding: updates of another column drop each embedding');
  }

  #edge(from: MergingNode, to: MergingNode): string {
    return `${this.#nodes.indexOf(from)} ${this.#nodes.indexOf(to)}`;
  }

  #deliver(from: MergingNode, to: MergingNode, count: number): boolean {
    const done = this.#applied.get(this.#edge(from, to)) ?? 0;
    const batch = from.log.slice(done, done + count);
    if (from === to || batch.length === 0 || this.#isPartitioned) return false;
    this.#applied.set(this.#edge(from, to), done + batch.length);
    const changes = batch.flat();
    const before = this.#trace && shown(to);
    if (!to.apply(changes)) {
      this.counts.fetches += 1;
      to.apply([from.whole(), ...changes.filter(({ kind }) => kind === 'conflict')]);
    }
    this.#violations.push(...foreignEmbeddings(to));
    if (this.#trace && shown(to) !== before)
      this.#trace.push(`${from.number} -> ${to.number}, ${batch.length}: ${shown(to)}`);
    return true;
  }

  /** Applies states past the log, in one transaction. With several sources, more than two versions can meet. */
  #send(
    sources: readonly MergingNode[],
    to: MergingNode,
    changes: readonly DataChange[] = sources.flatMap((source) => source.copied()),
  ): void {
    to.apply(changes);
    this.#violations.push(...foreignEmbeddings(to));
    this.#trace?.push(
      `${sources.map(({ number }) => number).join()} is copied to ${to.number}: ${shown(to)}`,
    );
  }

  /**
   * Takes a snapshot of a node, or restores the one that was taken. The restored node gets a new number, and may write
   * before a resync brings back the changes that the other nodes still have.
   */
  #snapshotOrRestore(candidate: MergingNode, random: Prng): void {
    if (this.#snapshot === null) {
      const { stored, records, requests } = candidate;
      this.#snapshot = { node: candidate, stored, requests, records: new Map(records) };
      return;
    }
    const { node, ...tables } = this.#snapshot;
    this.#snapshot = null;
    const others = this.#nodes.filter((peer) => peer !== node);
    const number = (this.#numbers += 1) as NodeNumber;
    this.#trace?.push(`${node.number} is restored as ${number}`);
    this.#forgotten.push(...node.records.values().filter(({ state }) => state !== 'open'));
    Object.assign(node, { ...tables, log: [], number });
    this.#writes = this.#writes.filter(({ version }) =>
      this.#nodes.some((peer) => covers(peer.stored?.seen ?? {}, version.dot)),
    );
    this.counts.restores += 1;
    for (const other of others) this.#applied.set(this.#edge(node, other), 0);
    if (node.row !== null && random.chance(50))
      this.#write(node, { values: this.#newValues(random, 17), amount: this.#newAmount() });
    for (const other of others) this.#send([other], node);
    for (const other of others) this.#send([node], other);
  }

  #drain(): void {
    const pairs = this.#nodes.flatMap((from) => this.#nodes.map((to) => [from, to] as const));
    for (let round = 0; round < 12; round++)
      if (!pairs.map(([from, to]) => this.#deliver(from, to, Infinity)).includes(true)) return;
    this.#violations.push('merging ends: the nodes never stop');
  }
}

/** Shrinks a history to the steps and the features that a violation needs, and returns its trace. */
export async function explain(history: History, violation: string): Promise<string[]> {
  const fails = (candidate: History): boolean =>
    new MergingWorld(candidate).run().some((found) => ruleOf(found) === ruleOf(violation));
  const shortened = (long: History): History => ({
    ...long,
    steps: fewerSteps(long.steps, (steps) => fails({ ...long, steps })),
  });
  const short = shortened(history);
  const needed = await shrink(short.configuration, (smaller) => fails(restricted(short, smaller)));
  const trace = [`needs ${printConfiguration(needed)}`];
  const violations = new MergingWorld(shortened(restricted(short, needed)), trace).run();
  return [...trace, ...violations];
}
