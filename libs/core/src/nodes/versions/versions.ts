/** Which releases run in the cluster, and whether an upgrade is under way. Pure. */

export interface RunningProcess {
  readonly id: string;
  readonly application: 'gateway' | 'replicator';
  readonly host: string;
  readonly pid: number;
  readonly release: string;
  /** The highest cluster version that the process knows. */
  readonly version: number;
  readonly startedAt: string;
}

export interface Versions {
  readonly clusterVersion: number;
  readonly processes: readonly RunningProcess[];
}

export interface Upgrade {
  readonly clusterVersion: number;
  /** The highest version that a running process knows. */
  readonly newestVersion: number;
  /** The number of running processes that do not know `newestVersion`. */
  readonly olderProcesses: number;
}

const orderOf = ({ application, host, startedAt }: RunningProcess): string =>
  `${application} ${host} ${startedAt}`;

/** Joins what several nodes know. A process may have reported to more than one. */
export function joinVersions(ofNodes: readonly Versions[]): Versions {
  const byId = new Map(
    ofNodes.flatMap(({ processes }) => processes.map((instance) => [instance.id, instance])),
  );
  return {
    clusterVersion: Math.max(1, ...ofNodes.map(({ clusterVersion }) => clusterVersion)),
    processes: [...byId.values()].toSorted((a, b) => (orderOf(a) < orderOf(b) ? -1 : 1)),
  };
}

/** Undefined unless a process knows a higher version than the cluster has. */
export function upgradeOf({ clusterVersion, processes }: Versions): Upgrade | undefined {
  const newestVersion = Math.max(...processes.map(({ version }) => version));
  if (newestVersion <= clusterVersion) return undefined;
  const olderProcesses = processes.filter(({ version }) => version < newestVersion).length;
  return { clusterVersion, newestVersion, olderProcesses };
}
