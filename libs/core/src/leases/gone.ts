/**
 * Finds lease sessions whose process has died, is frozen or is cut off. Pure.
 *
 * A session is gone when its advisory lock is free on a majority of the nodes at one moment. The answers of the nodes
 * come at different moments, and a living session takes its lock again on a node that has restarted. So the caller
 * takes each free lock, and releases it only when it has all answers. A node counts only if the connection to it (the
 * link) was still open at that release.
 */
import type { Links } from './links.ts';
import type { SessionState } from '../topology/index.ts';

const answeredWithinMs = 1000;

/** Maps each node to the sessions whose advisory locks are free on that node. */
type Free = ReadonlyMap<string, readonly SessionState[]>;

const isFreeOn = (free: Free, name: string, id: string): boolean =>
  free.get(name)?.some((session) => session.id === id) === true;
const sessionsIn = (free: Free): SessionState[] => [
  ...new Map(
    [...free.values()].flat().map((session) => [`${session.id} ${session.opened}`, session]),
  ).values(),
];

/** Returns the sessions that are gone. `own` is the id of the caller's session, to which the links belong. */
export async function goneSessions(links: Links, own: string): Promise<SessionState[]> {
  const isGone = (free: Free, id: string): boolean => links.isMajority((name) => isFreeOn(free, name, id));
  const mayBeGone = (free: Free, id: string): boolean =>
    links.isMajority((name) => !free.has(name) || isFreeOn(free, name, id));
  const allSeized = Promise.withResolvers<void>();
  /** Maps each node to the sessions whose locks the caller has held without a break until it released them. */
  const kept = new Map<string, Promise<readonly SessionState[]>>();
  const seized = await links.ask(
    async (link, name) => {
      const free = await link.seize(own);
      const letGo = async (): Promise<readonly SessionState[]> => {
        await allSeized.promise;
        if (free.length > 0) await link.letGo(free.map(({ id }) => id));
        return free;
      };
      // If the release fails, the link is lost. Its locks may have been freed at any time, so none of them counts.
      kept.set(
        name,
        letGo().catch(() => []),
      );
      return free;
    },
    {
      withinMs: links.timeoutMs(answeredWithinMs),
      isEnough: (free) =>
        links.isMajority((name) => free.has(name)) &&
        sessionsIn(free).every(({ id }) => isGone(free, id) || !mayBeGone(free, id)),
    },
  );
  allSeized.resolve();
  const suspects = sessionsIn(seized).filter(({ id }) => isGone(seized, id));
  if (suspects.length === 0) return [];
  const confirmed = await links.ask(async (_, name) => (seized.has(name) ? kept.get(name)! : []), {
    withinMs: links.timeoutMs(answeredWithinMs),
    isEnough: (free) => suspects.every(({ id }) => isGone(free, id)),
  });
  return suspects.filter(({ id }) => isGone(confirmed, id));
}
