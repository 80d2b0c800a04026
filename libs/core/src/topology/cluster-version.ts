/**
 * The cluster version in the topology, and the commands that it allows. Pure.
 *
 * Invariant: no Raft member applies a log entry that it does not know. A command enters the log only after the entry
 * that has raised the cluster version for it, and a member that is too old stops at that entry.
 */
import { PgquorumError } from '../platform/errors/error.ts';
import { requireKnownVersion, tooOld } from '../platform/config/versions.ts';
import type { Command } from './decide.ts';
import type { LeaseCommand } from './lease-state.ts';
import { withEntry, type Topology } from './topology.ts';
import type { TransactionCommand } from './transaction-state.ts';

/** A cluster without this setting has version 1. */
export const versionSetting = 'version';

export const clusterVersionSql = `coalesce((select (s.value ->> 'value')::integer from pgquorum.topology_part s
  where s.kind = 'settings' and s.name = '${versionSetting}'), 1)`;

export const clusterVersion = ({ settings }: Topology): number =>
  (settings.get(versionSetting)?.value as number | undefined) ?? 1;

/** Sets the cluster version in the first topology of a new cluster. */
export function withVersion(topology: Topology, version: number): Topology {
  if (version === clusterVersion(topology)) return topology;
  const setting = { value: version, revision: 1, by: 'pgquorum' };
  return { ...topology, settings: withEntry(topology.settings, versionSetting, setting) };
}

/** Throws if this program must not work with the cluster. Any program may initialize a new cluster. */
export function requireUsable(topology: Topology): void {
  if (topology.index > 0) requireKnownVersion(clusterVersion(topology));
}

/** Call this before writing anything that the release before `version` cannot read. `what` names the feature. */
export function requireClusterVersion(topology: Topology, version: number, what: string): void {
  if (clusterVersion(topology) < version)
    throw new PgquorumError(
      'upgrade_unfinished',
      `${what} needs cluster version ${version}, but the cluster has ${clusterVersion(topology)}. Upgrade all ` +
        'processes, then run pgquorum versions raise',
    );
}

type AnyCommand = Command | LeaseCommand | TransactionCommand;

/** The cluster version from which each command may be proposed. A released command never changes its meaning. */
export const commandVersions: Readonly<Record<AnyCommand['kind'], number>> = {
  'add-node': 1,
  'cancel-join': 1,
  'note-vote': 1,
  'activate-node': 1,
  'describe-node': 1,
  'promote-node': 1,
  'demote-node': 1,
  'draw-number': 1,
  'renumber-node': 1,
  'begin-removal': 1,
  'cancel-removal': 1,
  'remove-node': 1,
  'forget-address': 1,
  'place-nodes': 1,
  'open-edges': 1,
  'close-edges': 1,
  'release-shards': 1,
  'hold-shards': 1,
  'create-collection': 1,
  'change-collection': 1,
  'drop-collection': 1,
  'change-collections': 1,
  'change-shard': 1,
  'change-aliases': 1,
  'follow-schema': 1,
  'raise-horizons': 1,
  'note-liveness': 1,
  'transfer-leadership': 1,
  resume: 1,
  set: 1,
  'set-all': 1,
  'lease-steps': 1,
  'end-sessions': 1,
  'commit-transaction': 1,
  'abort-transaction': 1,
  'settle-transactions': 1,
};

/** The command of an entry of the log. */
export const commandOf = (entry: { readonly command: Command } | AnyCommand): AnyCommand =>
  'kind' in entry ? entry : entry.command;

/** The cluster version that the command needs. Throws `program_too_old` if this program does not know it. */
export function versionNeeded(command: AnyCommand): number {
  if (!Object.hasOwn(commandVersions, command.kind))
    throw tooOld(`the command ${command.kind} belongs to a later version`);
  const inner = command.kind === 'change-collections' ? command.commands : [];
  return inner.reduce(
    (most, innerCommand) => Math.max(most, versionNeeded(innerCommand)),
    commandVersions[command.kind],
  );
}

/** Throws if the command must not enter the log. */
export function requireProposable(topology: Topology, command: AnyCommand): void {
  requireUsable(topology);
  requireClusterVersion(topology, versionNeeded(command), `the command ${command.kind}`);
}
