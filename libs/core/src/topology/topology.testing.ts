/** Topologies for tests of pure code. */
import { testDefinition } from '#testing/definition.ts';
import { ownTable, type CollectionDefinition } from '../tables/definition.ts';
import { PgquorumError } from '../platform/errors/error.ts';
import { decide, type Command } from './decide.ts';
import { withEdges } from './edges.ts';
import { newNode } from './node-commands.ts';
import { newReplicas } from './replica-sets.ts';
import type { PlacementSettings } from './shard-placement.ts';
import { collectionNamed, noTopology, type Topology, type WithoutShards } from './topology.ts';

export const testPlacement = { placement: 'rendezvous' } as const;

/** Nodes n1, n2 and so on, in these zones. */
export function topologyIn(zones: readonly string[]): Topology {
  const nodes = zones.map((zone, at) =>
    newNode(
      { name: `n${at + 1}`, zone, weight: 1, url: null, role: 'voter' },
      { number: at + 1, spare: null },
    ),
  );
  return withEdges(
    { ...noTopology, index: 1, nodes: new Map(nodes.map((node) => [String(node.member), node])) },
    0,
  );
}

/** Assigns zones to the nodes round-robin. */
export const zonesOf = (nodes: number, zones: number): string[] =>
  Array.from({ length: nodes }, (_, at) => `z${at % zones}`);

/** Throws if a command is refused. */
export function afterCommands(topology: Topology, commands: readonly Command[], atMs = 0): Topology {
  return commands.reduce((before, command) => {
    const index = before.index + 1;
    const next = decide(
      before,
      { id: `${index}`, by: 'a test', at: new Date(atMs).toISOString(), command },
      index,
    );
    const { refusal } = next.history.get(`${index}`)!;
    if (refusal !== null) throw new PgquorumError(refusal.code, refusal.detail);
    return next;
  }, topology);
}

export function creation(
  topology: Topology,
  name: string,
  overrides: Partial<CollectionDefinition>,
  placement: PlacementSettings = testPlacement,
): Command {
  const definition = { ...testDefinition, ...overrides };
  const replicas = newReplicas(topology, { name, definition }, placement);
  const { revision } = collectionNamed(topology, name);
  return {
    kind: 'create-collection',
    name,
    revision,
    table: ownTable(name, definition),
    definition,
    replicas,
  };
}

export const joining = (name: string, zone: string, withoutShards?: WithoutShards): Command[] => [
  {
    kind: 'add-node',
    name,
    zone,
    weight: 1,
    url: null,
    role: 'voter',
    ...(withoutShards && { withoutShards }),
  },
  { kind: 'activate-node', name },
];

export const removal = (name: string, lost: boolean): Command[] => [
  { kind: 'begin-removal', name, lost, job: name },
  { kind: 'remove-node', name, job: name },
];
