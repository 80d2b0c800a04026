/**
 * Checks the guarantee "Fresh, or marked": an answer at ONE has each write that is older than ten seconds, or than its
 * `staleMs`. Each node counts up a value of its own, and an answer shows how far it has each of them.
 *
 * The checker cannot know which nodes a gateway counts as lost, and the last writes of a lost node are exempt. So the
 * age of a write counts only from the moment at which a majority has shown a write of the same node that is
 * `lastWritesMs` younger. All times are those of the test's monotonic clock. A slow or frozen gateway cannot cause a
 * finding, because only the time at which a read was sent counts.
 *
 * Pure.
 */
export const boundMs = 10_000;
export const lastWritesMs = 5000;

/** Node name -> its value. */
type Values = Readonly<Record<string, number>>;

export interface Tick {
  readonly node: string;
  readonly value: number;
  readonly began: number;
  /** Infinity if the write may have failed. */
  readonly ended: number;
}

/** By the time `at`, a majority of the nodes had at least these values. */
export interface Sighting {
  readonly at: number;
  readonly values: Values;
}

export interface Answer {
  readonly kind: string;
  readonly began: number;
  /** Has only the nodes that were asked for. A missing row has the value 0. */
  readonly values: Values;
  readonly staleMs?: number | undefined;
}

/** Each list is in the order of time. */
export interface AgeHistory {
  readonly ticks: readonly Tick[];
  readonly sightings: readonly Sighting[];
  readonly answers: readonly Answer[];
}

/** Describes each answer that is older than it says. */
export function tooOldIn({ ticks, sightings, answers }: AgeHistory): string[] {
  const ticksOf = Map.groupBy(ticks, ({ node }) => node);
  return answers.flatMap(({ kind, began, values, staleMs }) => {
    const sighting = sightings.findLast(({ at }) => at <= began - (staleMs ?? boundMs));
    return Object.entries(values).flatMap(([node, value]) => {
      const own = ticksOf.get(node) ?? [];
      const shown = own.find((tick) => tick.value === sighting?.values[node]);
      const due = shown && own.findLast(({ ended }) => ended < shown.began - lastWritesMs);
      if (due === undefined || value >= due.value) return [];
      const ageMs = Math.round(began - due.ended);
      return `a ${kind} with staleMs ${staleMs} has ${value} of ${node}, but ${due.value} was ${ageMs} ms old`;
    });
  });
}
