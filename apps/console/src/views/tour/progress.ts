/**
 * The state of the tour, and its actions on the cluster. The state is kept in the session storage of the tab, so a
 * reload continues at the same step. Which nodes are stopped is not stored here: only the server knows that.
 */
import { useEffect } from 'preact/hooks';
import { PgquorumError, type EmbeddedNode, type WrittenItem } from '#client/index.ts';
import { useLoad, type Load } from '../../state/load.ts';
import { navigate } from '../../state/route.ts';
import { client, may } from '../../state/session.ts';
import { Store } from '../../state/store.ts';
import { sampleDefinition, sampleName, sampleRows } from './sample.ts';

export const steps = ['outage', 'return', 'conflict'] as const;

export interface Tour {
  readonly step: (typeof steps)[number];
  /** The node that the tour has stopped. */
  readonly node?: string;
  readonly writes: {
    readonly confirmed: number;
    readonly failed: number;
    /** The number of confirmed writes that the stopped node has missed. */
    readonly missed: number;
    /** The nodes that confirmed the last write. */
    readonly acks: readonly string[];
  };
  /**
   * The tour puts this timestamp into both of its conflicting writes, to distinguish their conflict from the conflicts
   * of earlier tours.
   */
  readonly editedAt?: string;
}

export const writesName = 'tour_writes';
export const editedId = 'baking-01';
export const editedTitles = { first: 'Which flour for sourdough?', second: 'Flour for a first sourdough' };

const item = 'pgquorum.tour';
/** Null while the tour is not open. */
export const tour = new Store(JSON.parse(sessionStorage.getItem(item) ?? 'null') as Tour | null);
tour.subscribe(() => sessionStorage.setItem(item, JSON.stringify(tour.value)));

/** Updates the state of the tour. Does nothing if the user has left the tour meanwhile. */
export function advance(change: Partial<Tour>): void {
  if (tour.value !== null) tour.set({ ...tour.value, ...change });
}

const mayFill = (name: string): boolean => may('putCollection', name) && may('upsertVectors', name);
export const mayLoadSample = (): boolean => mayFill(sampleName);

/** Loads the list of embedded nodes, which may be empty. Loads nothing for a caller who may not stop nodes. */
export const useEmbedded = (everyMs?: number): Load<readonly EmbeddedNode[]> =>
  useLoad((options) => client.embedded.nodes(options), [], { everyMs, when: may('listEmbeddedNodes') });

/** The tour stops a node, so it needs at least three embedded nodes to keep a majority. */
export const mayTour = (embedded: readonly EmbeddedNode[] = []): boolean =>
  embedded.length >= 3 &&
  mayLoadSample() &&
  mayFill(writesName) &&
  may('getLag') &&
  may('listConflicts', sampleName);

export async function loadSample(): Promise<void> {
  await client.collections.put(sampleName, sampleDefinition);
  const { results } = await client.vectors.upsert(sampleName, sampleRows(), { timeoutMs: 25_000 });
  for (const result of results) if ('error' in result) throw new PgquorumError(result.error);
}

export const passagesName = 'sample_passages';
const sampleQuestion = 'Which world is encircled by frozen bands?';
export const mayEmbedSample = (): boolean => mayFill(passagesName);

/** Writes the sample documents with the embeddings of a real model, and then opens a search by text. */
export async function embedSample(endpoint: string): Promise<void> {
  await client.collections.put(passagesName, { embedder: { endpoint, field: 'text' }, shards: 16 });
  const rows = sampleRows().map(({ id, metadata }) => ({ id, metadata }));
  const { results } = await client.vectors.upsert(passagesName, rows, {
    timeoutMs: 120_000,
    deadlineMs: 130_000,
  });
  for (const result of results) if ('error' in result) throw new PgquorumError(result.error);
  navigate(['collections', passagesName], { tab: 'search', q: sampleQuestion, k: '10' });
}

async function startStopped(): Promise<void> {
  for (const { name, state } of await client.embedded.nodes())
    if (state === 'stopped') await client.embedded.start(name);
}

export async function beginTour(): Promise<void> {
  await startStopped();
  if (!(await client.collections.list()).some(({ name }) => name === sampleName)) await loadSample();
  await client.collections.put(writesName, { dimension: 2, shards: 8, index: { type: 'none' } });
  tour.set({ step: 'outage', writes: { confirmed: 0, failed: 0, missed: 0, acks: [] } });
  navigate(['overview']);
}

/** Ends the tour and starts the stopped nodes. Closes the panel first, so that it closes even if a start fails. */
export function leaveTour(): Promise<void> {
  tour.set(null);
  return startStopped();
}

export async function makeConflict(): Promise<void> {
  const editedAt = new Date().toISOString();
  const make = () =>
    client.embedded.makeConflict({
      collection: sampleName,
      id: editedId,
      first: { title: editedTitles.first, editedBy: 'Amara', editedAt },
      second: { title: editedTitles.second, editedBy: 'Bruno', editedAt },
    });
  await make().catch(async (cause: unknown) => {
    // The user has deleted the row, or dropped the sample.
    if (!(cause instanceof PgquorumError) || cause.status !== 404) throw cause;
    await loadSample();
    return make();
  });
  advance({ editedAt });
}

const writeEveryMs = 200;
/** The most rows that a tour writes, so that a tour that is left open does not fill the disk. */
export const writesMax = 10_000;

/** Writes new rows at QUORUM, one after the other, and counts them. A hidden tab does not write. */
export function useWrites(isOn: boolean, isNodeStopped: boolean): void {
  useEffect(() => {
    if (!isOn) return undefined;
    let isOver = false;
    let timer: ReturnType<typeof setTimeout> | undefined;
    const next = async (): Promise<void> => {
      const { confirmed = 0, failed = 0 } = tour.value?.writes ?? {};
      if (!document.hidden && confirmed + failed < writesMax) await writeOne(isNodeStopped);
      if (!isOver) timer = setTimeout(() => void next(), writeEveryMs);
    };
    void next();
    return () => {
      isOver = true;
      clearTimeout(timer);
    };
  }, [isOn, isNodeStopped]);
}

async function writeOne(isNodeStopped: boolean): Promise<void> {
  const row = {
    id: `${Date.now()}-${Math.random().toString(36).slice(2, 8)}`,
    embedding: [1, Math.random()],
  };
  // The error can be ignored: the panel counts failed writes, and the cluster state or the Overview says why.
  const answer = await client.vectors.upsert(writesName, [row], { consistency: 'quorum' }).catch(() => null);
  if (tour.value === null) return;
  const { writes, node } = tour.value;
  if (answer === null) return advance({ writes: { ...writes, failed: writes.failed + 1 } });
  const { acks } = answer.results[0] as WrittenItem;
  const missed = writes.missed + Number(isNodeStopped && !acks.includes(node!));
  advance({ writes: { ...writes, confirmed: writes.confirmed + 1, missed, acks } });
}
