/**
 * Checks a history of writes and reads of single keys. The rules are:
 * - A read at QUORUM must not go back behind any write of its key that was acknowledged at QUORUM or ALL before the
 *   read began. The returned version has seen these writes, or is concurrent to them and greater.
 * - It must not go back behind another read at QUORUM that ended before it began.
 * - A read with the token of a write must not go back behind that write.
 * - If a read returns nothing, a delete must be a possible last write.
 *
 * The checker knows nothing about the system except the order of versions. Pure.
 */
export interface Shown {
  /** The dot of the version, as `<number>.<counter>`. */
  readonly text: string;
  readonly hlc: string;
  readonly clock: Readonly<Record<string, string>>;
}

/** The version in the response to a write. A retried request gets only the dot if its write was replaced since. */
export type Answered = Shown | { readonly text: string; readonly hlc: null; readonly clock: null };

export type Level = 'one' | 'quorum' | 'all';

export interface WriteEvent {
  readonly kind: 'write' | 'delete';
  readonly key: string;
  readonly level: Level;
  readonly began: number;
  readonly ended: number;
  /** `fail`: the write did not happen. `unknown`: it may have happened, or may be on too few nodes. */
  readonly outcome: 'ok' | 'unknown' | 'fail';
  readonly version: Answered | null;
}

export interface ReadEvent {
  readonly kind: 'read';
  readonly key: string;
  readonly level: Level;
  readonly began: number;
  readonly ended: number;
  /** Null if the read returned nothing. */
  readonly version: Shown | null;
  /** The write whose read-your-writes token was sent with this read, if any. */
  readonly token: WriteEvent | null;
}

export type Event = WriteEvent | ReadEvent;

const dotOf = (text: string): [string, bigint] => {
  const [origin, counter] = text.split('.');
  return [origin!, BigInt(counter!)];
};

const hasSeen = (shown: Shown, text: string): boolean => {
  const [origin, counter] = dotOf(text);
  return BigInt(shown.clock[origin] ?? '0') >= counter;
};

function compare(a: Shown, b: Shown): number {
  if (a.hlc !== b.hlc) return BigInt(a.hlc) < BigInt(b.hlc) ? -1 : 1;
  const [origin, counter] = dotOf(a.text);
  const [other, than] = dotOf(b.text);
  if (origin !== other) return Number(origin) - Number(other);
  return counter === than ? 0 : counter < than ? -1 : 1;
}

/** Whether `shown` has seen `earlier`, or is concurrent with it and wins. */
const reaches = (shown: Shown, earlier: Shown): boolean =>
  hasSeen(shown, earlier.text) || (!hasSeen(earlier, shown.text) && compare(shown, earlier) > 0);

const isStrong = ({ level }: { readonly level: Level }): boolean => level !== 'one';

const tell = (event: Event): string =>
  `${event.kind} ${event.key} at ${event.level} [${event.began.toFixed(0)}, ${event.ended.toFixed(0)}] ` +
  `${event.version?.text ?? 'nothing'}`;

/** Returns the violations of the rules. Empty if there are none. */
export function problemsOf(history: readonly Event[]): string[] {
  const problems: string[] = [];
  for (const events of Map.groupBy(history, ({ key }) => key).values()) {
    const writes = events.filter((event): event is WriteEvent => event.kind !== 'read');
    const reads = events.filter((event): event is ReadEvent => event.kind === 'read');
    for (const read of reads) {
      const due = isStrong(read)
        ? writes.filter((write) => write.outcome === 'ok' && isStrong(write) && write.ended < read.began)
        : [];
      const named = read.token === null ? due : [...due, read.token];
      for (const write of named)
        if (!showsNoLess(read, write, writes)) problems.push(`${tell(read)} misses ${tell(write)}`);
      if (!isStrong(read)) continue;
      for (const earlier of reads)
        if (isStrong(earlier) && earlier.ended < read.began && !goesOn(read, earlier, writes))
          problems.push(`${tell(read)} goes back behind ${tell(earlier)}`);
    }
  }
  return problems;
}

/** Whether the key may be deleted: a delete that may have happened had not ended before `event` began. */
const mayBeGone = (read: ReadEvent, event: Event, writes: readonly WriteEvent[]): boolean =>
  writes.some(
    (write) =>
      write.kind === 'delete' &&
      write.outcome !== 'fail' &&
      write.began < read.ended &&
      write.ended > event.began,
  );

function showsNoLess(read: ReadEvent, write: WriteEvent, writes: readonly WriteEvent[]): boolean {
  if (read.version === null) return write.kind === 'delete' || mayBeGone(read, write, writes);
  if (write.version === null) return true;
  if (write.version.clock !== null) return reaches(read.version, write.version);
  return hasSeen(read.version, write.version.text) || !isBefore(read.version, write, writes);
}

/**
 * Whether `shown` is older than a write that it has not seen, and of which only the dot is known. This is true if both
 * are from the same node, or if both were written at QUORUM or ALL and `shown` was acknowledged before the write began.
 */
const isBefore = (shown: Shown, write: WriteEvent, writes: readonly WriteEvent[]): boolean =>
  dotOf(shown.text)[0] === dotOf(write.version!.text)[0] ||
  (isStrong(write) &&
    writes.some(
      (earlier) => earlier.version?.text === shown.text && isStrong(earlier) && earlier.ended < write.began,
    ));

function goesOn(read: ReadEvent, earlier: ReadEvent, writes: readonly WriteEvent[]): boolean {
  if (earlier.version === null) return true;
  if (read.version === null) return mayBeGone(read, earlier, writes);
  return reaches(read.version, earlier.version);
}
