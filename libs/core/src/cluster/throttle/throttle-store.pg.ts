/** The bandwidth limits as a setting of the topology. */
import { type Limits, type LimitsView, limitsView } from '../../platform/bandwidth/limits.ts';
import { PgquorumError, isPgquorumError } from '../../platform/errors/error.ts';
import { type Nodes } from '../topology/nodes.pg.ts';
import { newestTopology, TopologyStore } from '../control/store.pg.ts';
import type { Topology } from '../control/topology.ts';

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
    for (;;) {
      const { revision, ...limits } = this.#viewOf(await store.read());
      if (ifMatch !== null && ifMatch.replaceAll('"', '') !== revision)
        throw new PgquorumError('version_mismatch', `the limits already have revision ${revision}`);
      const value = { ...limits, ...change };
      try {
        await store.decide({ kind: 'set', name: 'throttle', revision: Number(revision), value }, by);
        return { ...value, revision: String(Number(revision) + 1) };
      } catch (cause) {
        // Somebody else was first. This change is then based on theirs.
        if (!isPgquorumError(cause) || cause.code !== 'version_mismatch') throw cause;
      }
    }
  }

  #viewOf({ settings }: Topology): LimitsView {
    const set = settings.get('throttle');
    return limitsView(
      set === undefined ? null : { ...(set.value as Limits), revision: set.revision },
      this.#settings,
    );
  }
}
