/**
 * Completes the distributed transactions that the restore points have split. Each node stops at its own restore point,
 * so the restore may have one part of a transaction and not the other, or only the rows that a replica had received.
 * The rest is in the archives, shortly after the restore points. This file chooses those commits, and stage.pg.ts
 * replays them.
 *
 * Invariant: if the restore includes a commit, it also includes all other parts of that transaction, and all earlier
 * commits of the same node that wrote one of the same keys. So a completed transaction never lacks a transaction whose
 * rows it has overwritten, and no write replaces a later write. Clocks only decide how far the archives are read.
 */
import { keyText, type KeyTexts } from '#core/model/changes/change.ts';
import { join, type Clock } from '#core/model/clocks/clock.ts';
import {
  conflictsLabel,
  partOf,
  valueOf,
  versionsLabel,
  type ArchiveRow,
  type RestorePoint,
} from '../archive/files.ts';
import { readAfter, readArchive, type ArchiveSource } from '../archive/read.ts';
import type { BackupCollection, BackupNode, Manifest } from '../format/manifest.ts';
import { hasCode } from '#core/platform/errors/error.ts';
import type { BackupTarget } from '../targets/target.ts';
import { clockToleranceMs } from '#core/platform/cluster-clock.ts';

export interface Cut {
  readonly target: BackupTarget;
  readonly manifest: Manifest;
  readonly collections: readonly BackupCollection[];
  readonly points: ReadonlyMap<BackupNode, RestorePoint>;
  readonly signal: AbortSignal;
}

export interface Completion {
  /**
   * For each node: the commits after its restore point that are restored too. A commit is identified by the position at
   * which the previous commit ends.
   */
  readonly later: Readonly<Record<string, string[]>>;
  /** The keys that the commits in `later` write, in the format of `keyOf`. */
  readonly keys: ReadonlySet<string>;
  readonly completed: string[];
  /** The ids of transactions that cannot be completed, because one of their parts is in no archive. */
  readonly incomplete: string[];
  /** Nodes whose archive lacks their own latest writes, which their peers have already received. */
  readonly short: string[];
}

/** The largest clock difference between nodes that a restore tolerates. */
export const readAheadMs = 60_000;
/** At most this many keys are read from the commits after one node's restore point, to limit memory use. */
const keysAheadMax = 300_000;

export const keyOf = (collection: string, key: KeyTexts): string =>
  `${versionsLabel(collection)} ${keyText(key)}`;

/** One commit after the restore point of a node. */
interface Commit {
  readonly node: BackupNode;
  readonly after: bigint;
  /** Set if the commit is one part of a distributed transaction. */
  part: { readonly id: string; readonly nodes: readonly string[] } | null;
  /** The keys that the commit wrote, each with the vector clock of everything that its version has seen. */
  readonly keys: Map<string, Clock>;
  /** For each key in `keys`: the previous commit of this node that wrote the key. It must be restored too. */
  readonly needs: Commit[];
}

/** The vector clock of all writes that a row version has seen. Skips the first byte, jsonb's format number. */
const seenBy = (version: ArchiveRow): Clock =>
  JSON.parse((valueOf(version, 'seen') ?? valueOf(version, 'clock'))?.toString('utf8', 1) ?? '{}') as Clock;

function append(lists: Map<string, Commit[]>, key: string, commit: Commit): void {
  if (!lists.has(key)) lists.set(key, []);
  lists.get(key)!.push(commit);
}

/**
 * Chooses the commits that complete split transactions. Reads the archives, and throws if one is damaged before its
 * restore point.
 */
export const completeCut = (cut: Cut): Promise<Completion> => new Completer(cut).run();

class Completer {
  readonly #cut: Cut;
  readonly #versionLabels: ReadonlySet<string>;
  /** The transactions that the restore has only in part, each with the nodes whose parts are missing. */
  readonly #lacking = new Map<string, Set<string>>();
  /** For each split transaction that the manifest lists: the nodes whose parts are in the dumps. */
  readonly #dumped = new Map<string, readonly string[]>();
  /** For each node number: the time of that node's latest write that appears in the archive of a peer. */
  readonly #receivedMs = new Map<number, number>();
  /** The transaction parts after the restore points, indexed by transaction id and by the keys that they wrote. */
  readonly #byId = new Map<string, Commit[]>();
  readonly #byKey = new Map<string, Commit[]>();
  readonly #chosen = new Set<Commit>();
  #hasTransactions = false;

  constructor(cut: Cut) {
    this.#cut = cut;
    this.#versionLabels = new Set(cut.collections.map(({ name }) => versionsLabel(name)));
  }

  async run(): Promise<Completion> {
    await this.#findLacking();
    const short: string[] = [];
    for (const [node, point] of this.#cut.points)
      if ((await this.#readAhead(node, point)) < (this.#receivedMs.get(node.number) ?? 0))
        short.push(node.name);
    for (const id of this.#lacking.keys())
      for (const part of this.#byId.get(id) ?? []) this.#chosen.add(part);
    if (this.#byKey.size > 0) await this.#chooseSeen();
    // This loop also visits the commits that it adds to the set.
    for (const { part, keys, needs } of this.#chosen) {
      for (const other of [...needs, ...(this.#byId.get(part?.id ?? '') ?? [])]) this.#chosen.add(other);
      for (const [key, seen] of keys) this.#see(key, seen);
    }
    const chosen = [...this.#chosen];
    for (const { node, part } of chosen) if (part !== null) this.#count(part, node);
    const restored = chosen.filter(({ keys }) => keys.size > 0);
    const ids = new Set(restored.flatMap(({ part }) => part?.id ?? []));
    const byNode = Map.groupBy(restored, ({ node }) => node.name);
    return {
      later: Object.fromEntries(
        [...byNode].map(([name, its]) => [name, its.map(({ after }) => String(after))]),
      ),
      keys: new Set(restored.flatMap(({ keys }) => [...keys.keys()])),
      completed: [...ids].filter((id) => !this.#lacking.has(id)).toSorted(),
      incomplete: [...this.#lacking.keys()].toSorted(),
      short: this.#hasTransactions || this.#byId.size > 0 ? short : [],
    };
  }

  #sourceOf(node: BackupNode): ArchiveSource {
    const { target, manifest, signal } = this.#cut;
    return { target, backup: manifest.id, node, signal };
  }

  /** Records that the restore includes this node's part of the transaction, and updates `#lacking`. */
  #count({ id, nodes }: NonNullable<Commit['part']>, { name }: BackupNode): void {
    const dumped = this.#dumped.get(id);
    // The manifest may name only some nodes of the transaction. The first part found in an archive lists all nodes.
    const before = this.#dumped.delete(id) ? undefined : this.#lacking.get(id);
    const lacking = before ?? new Set(nodes.filter((node) => dumped?.includes(node) !== true));
    lacking.delete(name);
    if (lacking.size === 0) this.#lacking.delete(id);
    else this.#lacking.set(id, lacking);
  }

  /**
   * Finds the transactions that the restore has only in part. The archives are read in time order, side by side, so
   * that memory holds only the transactions that were under way at the same time.
   */
  async #findLacking(): Promise<void> {
    for (const { id, dumped, missing } of this.#cut.manifest.splitTransactions) {
      this.#dumped.set(id, dumped);
      this.#lacking.set(id, new Set(missing));
    }
    const readers = [...this.#cut.points].map(([node, point]) => ({
      node,
      pieces: readArchive(this.#sourceOf(node), point),
      timeMs: 0,
    }));
    try {
      while (readers.length > 0) {
        const reader = readers.reduce((a, b) => (b.timeMs < a.timeMs ? b : a));
        const { done, value: entries } = await reader.pieces.next();
        if (done === true) readers.splice(readers.indexOf(reader), 1);
        else
          for (const entry of entries)
            if (entry.kind === 'commit') reader.timeMs = entry.point.timeMs;
            else this.#note(entry, reader.node, reader.timeMs);
      }
    } finally {
      for (const { pieces } of readers) await pieces.return(undefined);
    }
  }

  /** `previousMs` is the time of the commit before the row. */
  #note(row: ArchiveRow, node: BackupNode, previousMs: number): void {
    const part = partOf(row);
    if (part !== null) {
      this.#hasTransactions = true;
      this.#count(part, node);
    } else if (this.#versionLabels.has(row.row.table.collection)) {
      const origin = valueOf(row, 'origin')!.readInt16BE();
      const writtenMs = valueOf(row, 'hlc')!.readIntBE(0, 6);
      // A write cannot be later than its arrival. A version keeps the time of a clock that was ahead.
      const pointMs = this.#cut.points.get(node)!.timeMs;
      const timeMs = writtenMs > pointMs + 2 * clockToleranceMs ? Math.min(previousMs, pointMs) : writtenMs;
      if (origin !== node.number)
        this.#receivedMs.set(origin, Math.max(timeMs, this.#receivedMs.get(origin) ?? 0));
    }
  }

  /**
   * Reads the node's archive past the restore point: for `readAheadMs`, and further while a transaction part of this
   * node is missing. Returns the time of the last commit that was read.
   */
  async #readAhead(node: BackupNode, point: RestorePoint): Promise<number> {
    const awaited = new Set([...this.#lacking].flatMap(([id, nodes]) => (nodes.has(node.name) ? id : [])));
    const lastOf = new Map<string, Commit>();
    let reached = point;
    let keys = 0;
    const next = (): Commit => ({ node, after: reached.position, part: null, keys: new Map(), needs: [] });
    let commit = next();
    try {
      for await (const entries of readAfter(this.#sourceOf(node), point))
        for (const entry of entries) {
          if (entry.kind === 'row') {
            if ((keys += this.#take(commit, entry)) > keysAheadMax) return reached.timeMs;
            continue;
          }
          this.#enter(commit, lastOf);
          awaited.delete(commit.part?.id ?? '');
          reached = entry.point;
          if (awaited.size === 0 && reached.timeMs > point.timeMs + readAheadMs) return reached.timeMs;
          commit = next();
        }
    } catch (cause) {
      // A damaged file must not prevent a restore to a moment before it. The result names what is missing.
      if (!hasCode(cause, 'backup_damaged')) throw cause;
    }
    return reached.timeMs;
  }

  /**
   * Adds the row's key to the commit, and returns the number of keys added. Rows of collections are skipped, because
   * each write of a row also writes its version.
   */
  #take(commit: Commit, row: ArchiveRow): number {
    const label = row.row.table.collection;
    commit.part ??= partOf(row);
    if (label !== conflictsLabel && !this.#versionLabels.has(label)) return 0;
    commit.keys.set(`${label} ${keyText(row.formerKey)}`, label === conflictsLabel ? {} : seenBy(row));
    return 1;
  }

  #enter(commit: Commit, lastOf: Map<string, Commit>): void {
    for (const key of commit.keys.keys()) {
      if (lastOf.has(key)) commit.needs.push(lastOf.get(key)!);
      lastOf.set(key, commit);
      if (commit.part !== null) append(this.#byKey, key, commit);
    }
    if (commit.part !== null) append(this.#byId, commit.part.id, commit);
  }

  /**
   * Adds to `#chosen` the commits that wrote `key` and that the vector clock `seen` covers. The restore includes a row
   * version that has seen these commits, so it must include the commits too.
   */
  #see(key: string, seen: Clock): void {
    for (const commit of this.#byKey.get(key) ?? []) {
      const { number } = commit.node;
      if ((seen[number] ?? 0) >= (commit.keys.get(key)![number] ?? Infinity)) this.#chosen.add(commit);
    }
  }

  /**
   * Chooses the commits that lie after the restore point of their origin, but whose rows a replica had already
   * received. Only the archives are searched, not the dumps: the manifest names all transactions that committed between
   * the snapshots.
   */
  async #chooseSeen(): Promise<void> {
    const seen = new Map<string, Clock>();
    for (const [node, point] of this.#cut.points)
      for await (const entries of readArchive(this.#sourceOf(node), point))
        for (const entry of entries) {
          if (entry.kind !== 'row') continue;
          const key = `${entry.row.table.collection} ${keyText(entry.formerKey)}`;
          if (this.#byKey.has(key) && entry.row.table.collection !== conflictsLabel)
            seen.set(key, join(seen.get(key) ?? {}, seenBy(entry)));
        }
    for (const [key, clock] of seen) this.#see(key, clock);
  }
}
