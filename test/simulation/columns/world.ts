/**
 * Plays one history of a row whose columns merge, and checks the final state. Nodes insert, update and delete with
 * wrong clocks. Edges deliver late, in batches and twice. States are repaired, and nodes are restored from older
 * copies.
 *
 * Each increment is a different power of two, and each start value is greater than all of them. So the bits of the
 * final counter show which increments were counted, and that none was counted twice.
 */
import { conflictChange } from '#core/model/changes/conflict-record.ts';
import { covers, type Clock } from '#core/model/clocks/clock.ts';
import { dotText, type Dot, type NodeNumber } from '#core/model/clocks/dot.ts';
import { hlcFromMs } from '#core/model/clocks/hlc.ts';
import { Prng } from '../prng.ts';
import { columns, MergingNode, type Column, type Row } from './node.ts';

const startUnit = 1n << 200n;
const tied: Column[] = ['left', 'right'];

interface UserWrite {
  readonly dot: Dot;
  readonly clock: Clock;
  readonly row: Row | null;
  /** The columns that the write sets. An insert or a delete sets all columns. */
  readonly set: readonly Column[];
  readonly amount: bigint;
}

export class MergingWorld {
  readonly trace: string[] = [];
  readonly counts = { merges: 0, fetches: 0, restores: 0, inserts: 0, deletes: 0, conflicts: 0 };
  readonly #random: Prng;
  readonly #nodes: MergingNode[];
  readonly #skewsMs: number[];
  readonly #mergesRows: boolean;
  readonly #deletes: boolean;
  /** How many transactions of a log a node has applied, by `<from> <to>`. */
  readonly #applied = new Map<string, number>();
  readonly #copies = new Map<MergingNode, Pick<MergingNode, 'stored' | 'records'>>();
  #writes: UserWrite[] = [];
  #nowMs = 1_000_000;
  #increments = 0;
  #numbers: number;

  constructor(seed: number) {
    const random = (this.#random = new Prng(seed));
    this.#mergesRows = random.below(4) === 0;
    this.#deletes = random.below(2) === 0;
    this.#numbers = 2 + random.below(4);
    const rules = { groups: [tied], mergesRows: this.#mergesRows };
    this.#nodes = Array.from({ length: this.#numbers }, (_, at) => new MergingNode(at + 1, rules));
    this.#skewsMs = this.#nodes.map(() => (random.below(3) === 0 ? random.below(2000) - 1000 : 0));
  }

  /** Plays the history, and returns the violations that are found at its end. */
  run(): string[] {
    const random = this.#random;
    const any = (): MergingNode => this.#nodes[random.below(this.#nodes.length)]!;
    for (let steps = 5 + random.below(85); steps > 0; steps--) {
      const node = any();
      const other = any();
      const pick = random.below(100);
      this.#nowMs += random.below(3);
      if (pick < 45) this.#write(node);
      else if (pick < 90) this.#deliver(other, node, 1 + random.below(4));
      else if (pick < 93) this.#copy(other, node);
      else if (pick < 95) this.#applied.set(this.#edge(other, node), 0);
      else if (pick < 98) this.#copies.set(node, { stored: node.stored, records: new Map(node.records) });
      else this.#restore(node);
    }
    if (!this.#drain()) return ['the nodes never stop merging'];
    this.counts.merges = this.#nodes.reduce((sum, { merges }) => sum + merges, 0);
    this.counts.conflicts = this.#nodes[0]!.records.size;
    return [...this.#differences(), ...this.#losses()];
  }

  #edge(from: MergingNode, to: MergingNode): string {
    return `${this.#nodes.indexOf(from)} ${this.#nodes.indexOf(to)}`;
  }

  #write(node: MergingNode): void {
    const random = this.#random;
    const old = node.stored?.row ?? null;
    const name = String(this.trace.length);
    const isDelete = old !== null && this.#deletes && random.below(8) === 0;
    const isWhole = old === null || isDelete;
    const set = isWhole ? columns : columns.filter((column) => column !== 'count' && random.below(6) === 0);
    const amount = isWhole || random.below(4) === 0 ? 0n : 1n << BigInt(this.#increments++);
    const count = old === null ? startUnit * BigInt(name + '1') : BigInt(old.count) + amount;
    const values = Object.fromEntries(set.map((column) => [column, name]));
    const row = isDelete ? null : ({ ...old, ...values, count: String(count) } as Row);
    if (isWhole) this.counts[isDelete ? 'deletes' : 'inserts'] += 1;
    const now = hlcFromMs(this.#nowMs + this.#skewsMs[this.#nodes.indexOf(node)]!);
    const { dot, clock } = node.write(row, now);
    this.#writes.push({ dot, clock, row, set, amount });
    const what = isWhole ? (isDelete ? 'delete' : 'insert') : `set ${set.join()} add ${amount}`;
    this.trace.push(`${dotText(dot)}: ${what}, having seen ${JSON.stringify(clock)}`);
  }

  #deliver(from: MergingNode, to: MergingNode, count: number): boolean {
    const done = this.#applied.get(this.#edge(from, to)) ?? 0;
    const batch = from.log.slice(done, done + count);
    if (from === to || batch.length === 0) return false;
    this.#applied.set(this.#edge(from, to), done + batch.length);
    const changes = batch.flat();
    if (!to.apply(changes)) {
      this.counts.fetches += 1;
      to.apply([from.whole(), ...changes.filter(({ kind }) => kind === 'conflict')]);
    }
    this.trace.push(`${from.number} -> ${to.number}, ${batch.length}: ${this.#shown(to)}`);
    return true;
  }

  #copy(from: MergingNode, to: MergingNode): void {
    if (from === to || from.stored === null) return;
    to.apply([from.whole(), ...[...from.records.values()].map(conflictChange)]);
    this.trace.push(`${from.number} is copied to ${to.number}: ${this.#shown(to)}`);
  }

  /**
   * Restores a node from its older copy. The node gets a new number, and may write before a resync brings back the
   * changes that the other nodes still have.
   */
  #restore(node: MergingNode): void {
    const copy = this.#copies.get(node);
    if (copy === undefined) return;
    const others = this.#nodes.filter((peer) => peer !== node);
    const kept = [copy, ...others].map(({ stored }) => stored?.seen ?? {});
    this.#writes = this.#writes.filter(({ dot }) => kept.some((seen) => covers(seen, dot)));
    const number = (this.#numbers += 1) as NodeNumber;
    this.trace.push(`${node.number} is restored as ${number}`);
    Object.assign(node, { stored: copy.stored, records: new Map(copy.records), log: [], number });
    this.counts.restores += 1;
    for (const other of others) this.#applied.set(this.#edge(node, other), 0);
    if (this.#random.below(2) === 0) this.#write(node);
    for (const other of others) this.#copy(other, node);
    for (const other of others) this.#copy(node, other);
  }

  #drain(): boolean {
    for (let round = 0; round < 12; round++) {
      const pairs = this.#nodes.flatMap((from) => this.#nodes.map((to) => [from, to] as const));
      if (!pairs.map(([from, to]) => this.#deliver(from, to, Infinity)).includes(true)) return true;
    }
    return false;
  }

  #shown({ stored, open }: MergingNode): string {
    const records = open.map(({ id }) => id).toSorted();
    return JSON.stringify([stored && dotText(stored.version.dot), stored?.row, stored?.seen, records]);
  }

  #differences(): string[] {
    const states = new Set(this.#nodes.map((node) => this.#shown(node)));
    return states.size === 1 ? [] : [`the nodes differ: ${[...states].join(' and ')}`];
  }

  /**
   * Finds lost writes. If the final row does not show a write, then a later write that had seen it must have replaced
   * it, or it must be in a conflict record.
   */
  #losses(): string[] {
    const row = this.#nodes[0]!.stored?.row ?? null;
    const records = this.#nodes.flatMap((node) => [...node.records.values()]);
    const isRecorded = ({ dot }: UserWrite): boolean => records.some(({ loser }) => covers(loser.clock, dot));
    const isReplaced = (write: UserWrite, column: Column): boolean =>
      this.#writes.some(
        (later) => later !== write && later.set.includes(column) && covers(later.clock, write.dot),
      );
    const counted = BigInt(row?.count ?? 0) % startUnit;
    const found: string[] = [];
    for (const write of this.#writes) {
      const isMissing = (counted & write.amount) !== write.amount;
      if (isMissing && (this.counts.deletes === 0 || !(isReplaced(write, 'count') || isRecorded(write))))
        found.push(`the increment of ${dotText(write.dot)} is lost`);
      for (const column of write.set.filter((name) => name !== 'count'))
        if (row?.[column] !== write.row?.[column] && !isReplaced(write, column) && !isRecorded(write))
          found.push(`${column} of ${dotText(write.dot)} is lost in silence`);
    }
    const all = this.#writes.reduce((sum, { amount }) => sum + amount, 0n);
    if ((counted & all) !== counted) found.push('the counter has an amount that nobody has added');
    const asOne = this.#mergesRows ? columns.slice(1) : tied;
    if (row && !this.#writes.some((write) => asOne.every((column) => write.row?.[column] === row[column])))
      found.push(`no user has left ${asOne.join(', ')} with these values together`);
    return found;
  }
}
