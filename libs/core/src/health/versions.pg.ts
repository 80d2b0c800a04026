/** Reads the versions of the cluster and its processes, and finishes an upgrade if all processes are new enough. */
import { adoptOwnVersion, goneAfterS, type Nodes } from '../nodes/index.pg.ts';
import { joinVersions, upgradeOf, type Versions } from '../nodes/versions/versions.ts';
import { programVersions } from '../platform/config/versions.ts';
import { PgquorumError } from '../platform/errors/error.ts';
import { isDriverTimeout, isUnreachable } from '../postgres/classify.ts';
import { awaitAll } from '../postgres/await-all.ts';
import { readReport } from './status/report.pg.ts';

export interface VersionsView extends Versions {
  /** The nodes that did not answer. Processes that report to them may be missing from the list. */
  readonly unreachable: readonly string[];
}

/** Throws `replicas_unavailable` if no node answers. */
export async function readVersions({ all }: Nodes): Promise<VersionsView> {
  const unreachable: string[] = [];
  const answers = await awaitAll(
    all.map(async ({ name, isUp, statusPool }) => {
      try {
        if (isUp) return [(await readReport(statusPool, ['versions'])).versions];
      } catch (cause) {
        if (!isUnreachable(cause) && !isDriverTimeout(cause)) throw cause;
      }
      unreachable.push(name);
      return [];
    }),
  );
  if (unreachable.length === all.length)
    throw new PgquorumError('replicas_unavailable', 'no node can be reached');
  return { ...joinVersions(answers.flat()), unreachable: unreachable.toSorted() };
}

/** Raises the cluster version to the newest one that any process knows, if all processes know it. Safe to repeat. */
export async function raiseVersion(nodes: Nodes, by: string): Promise<VersionsView> {
  const found = await readVersions(nodes);
  const wanted = Math.max(programVersions.newest, upgradeOf(found)?.newestVersion ?? 0);
  if (wanted <= found.clusterVersion) return found;
  if (found.unreachable.length > 0)
    throw new PgquorumError(
      'replicas_unavailable',
      `${found.unreachable.join(', ')} cannot be reached, so an older process may be overlooked. Try again when all ` +
        'nodes are up',
    );
  const older = found.processes
    .filter(({ version }) => version < wanted)
    .map(({ application, host, pid, release }) => `${application} ${release} on ${host} (pid ${pid})`);
  if (older.length > 0 || wanted > programVersions.newest)
    throw new PgquorumError(
      'upgrade_unfinished',
      `these processes do not know version ${wanted}: ${older.join(', ') || 'this gateway'}. Upgrade or stop them. ` +
        `A process that was killed stays in this list for ${goneAfterS} s`,
    );
  return { ...found, clusterVersion: await adoptOwnVersion(nodes.all, by) };
}
