/** The bandwidth limits as a setting of the topology. */
import { type Limits, type LimitsView, limitsView } from '../platform/bandwidth/limits.ts';
import { PgquorumError } from '../platform/errors/error.ts';
import { type Nodes } from './nodes.pg.ts';
import { newestTopology, TopologyStore } from '../topology/index.pg.ts';
import type { Topology } from '../topology/index.ts';

/** SQL: StoredLimits as this node knows them, or null. */
export const limitsSql = `select (p.value -> 'value') || jsonb_build_object('revision', p.value -> 'revision')
  from pgquorum.topology_part p where p.kind = 'settings' and p.name = 'throttle'`;

export interface SetLimits {
  readonly change: Partial<Limits>;
  /** The limits are set only if they have this revision now. null = any revision. */
  readonly ifMatch: string | null;
  readonly by: string;
}

export class ThrottleStore {
  readonly #nodes: Nodes;
  readonly #settings: Limits;

  constructor(nodes: Nodes, settings: Limits) {
    this.#nodes = nodes;
    this.#settings = settings;
  }

  async get(): Promise<LimitsView> {
    return this.#viewOf(await newestTopology(this.#nodes.all));
  }

  async set({ change, ifMatch, by }: SetLimits): Promise<LimitsView> {
    await using store = new TopologyStore(this.#nodes.all);
    const changed = (before: Topology): Limits => {
      const { revision, ...limits } = this.#viewOf(before);
      if (ifMatch !== null && ifMatch.replaceAll('"', '') !== revision)
        throw new PgquorumError('version_mismatch', `the limits already have revision ${revision}`);
      return { ...limits, ...change };
    };
    const { value, revision } = await store.set('throttle', changed, by);
    return { ...value, revision: String(revision) };
  }

  #viewOf({ settings }: Topology): LimitsView {
    const set = settings.get('throttle');
    return limitsView(
      set === undefined ? null : { ...(set.value as Limits), revision: set.revision },
      this.#settings,
    );
  }
}
