/**
 * The aliases as a gateway knows them. They arrive with the gateway's probes of the nodes, so resolving a name costs no
 * round trip, and works without a majority. A gateway learns of another gateway's change when it next probes a node
 * that has the change.
 */
import { readTopology, TopologyStore } from '../../topology/index.pg.ts';
import { onFirst, type Nodes } from '../../nodes/index.pg.ts';
import {
  aliasesOf,
  collectionNamed,
  newestOf,
  noTopology,
  standsFor,
  type AliasChange,
  type NodeTopology,
  type Topology,
} from '../../topology/index.ts';
import type { Rights } from '../../platform/access/rights.ts';
import { PgquorumError } from '../../platform/errors/error.ts';
import { checkCollectionName, invalid } from '../../platform/requests/fields.ts';
import type { Deadline } from '../../postgres/deadline.ts';

export interface AliasView {
  readonly name: string;
  readonly collection: string;
  readonly since: string;
  readonly hidesCollection: boolean;
}

export interface WantedAlias {
  readonly alias: string;
  /** Null removes the alias. */
  readonly collection: string | null;
  readonly from?: string | undefined;
}

interface Asker {
  readonly principal: string;
  readonly rights: Rights;
}

export class Aliases {
  readonly #nodes: Nodes;
  #newest: NodeTopology = noTopology;
  /** The topology after the last change by this gateway. A node that answers may not have it yet. */
  #decided = noTopology;

  constructor(nodes: Nodes) {
    this.#nodes = nodes;
  }

  /** Keeps and returns the newest topology seen so far. An older topology is ignored. */
  #learn(topology: NodeTopology = this.#nodes.topology): NodeTopology {
    if (topology.index > this.#newest.index) this.#newest = topology;
    return this.#newest;
  }

  /** The collection that a name stands for. A name that is no alias stands for itself. */
  resolve(name: string): string {
    return standsFor(this.#learn(), name);
  }

  /** The collections that have an alias. Longer names come first. */
  collections(): string[] {
    const names = [...this.#learn().aliases.values()].map(({ collection }) => collection);
    return names.toSorted((a, b) => b.length - a.length);
  }

  of(collection: string): string[] {
    return aliasesOf(this.#learn(), collection);
  }

  /**
   * Asks the nodes if a name is unknown, so that a new alias works on every gateway at once. Does not ask if the caller
   * has no right on the name, because the response time would reveal whether such a collection exists.
   */
  async discover(names: readonly string[], rights: Rights): Promise<void> {
    const { aliases } = this.#learn();
    if (names.some((name) => !aliases.has(name) && !this.#nodes.knowsCollection(name) && rights.knows(name)))
      await this.#nodes.probeBriefly();
  }

  /** Lists the aliases of those collections on which the caller has a right. */
  async list(rights: Rights, deadline: Deadline): Promise<AliasView[]> {
    const topology = newestOf([this.#decided, await onFirst(this.#nodes.anyOrder(), deadline, readTopology)]);
    this.#learn(topology);
    return viewsOf(topology, rights);
  }

  /** Makes all changes atomically, in one decision of the cluster. Returns the changed aliases, except removed ones. */
  async change(wanted: readonly WantedAlias[], { principal, rights }: Asker): Promise<AliasView[]> {
    const names = wanted.map(({ alias }) => alias);
    if (new Set(names).size < names.length) throw invalid('changes: contains an alias twice');
    await using store = new TopologyStore(this.#nodes.all);
    const before = await store.read();
    const changes = wanted.map((change) => allowedChange(before, change, rights));
    const topology = await store.decide({ kind: 'change-aliases', changes }, principal);
    this.#decided = newestOf([this.#decided, topology]);
    this.#learn(topology);
    return viewsOf(topology, rights).filter(({ name }) => names.includes(name));
  }
}

const needed = 'collections:admin';

/**
 * The caller needs admin rights on the alias, on its current collection, and on its new collection. The change applies
 * only if the alias still stands for the checked collection, so a concurrent change cannot bypass the check.
 */
function allowedChange(topology: Topology, wanted: WantedAlias, rights: Rights): AliasChange {
  const { alias, collection } = wanted;
  const present = standsFor(topology, alias);
  const from = wanted.from ?? present;
  for (const name of [alias, collection ?? alias, wanted.from ?? alias]) {
    checkCollectionName(name);
    if (!rights.has(needed, name)) throw new PgquorumError('permission_denied', `needs ${needed} on ${name}`);
  }
  if (!rights.has(needed, present))
    throw new PgquorumError('permission_denied', `needs ${needed} on the collection behind ${alias}`);
  return { alias, collection, from, mayHide: wanted.from === alias };
}

const viewsOf = (topology: Topology, rights: Rights): AliasView[] =>
  [...topology.aliases]
    .filter(([, { collection }]) => rights.knows(collection))
    .map(([name, { collection, since }]) => ({
      name,
      collection,
      since,
      hidesCollection: rights.knows(name) && collectionNamed(topology, name).live !== null,
    }))
    .toSorted((a, b) => (a.name < b.name ? -1 : 1));
