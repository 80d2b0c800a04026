/**
 * An edge that resyncs automatically. If its position is lost, it pins a new one and continues from there, while the
 * copier (copier.pg.ts) copies what was missed. The edge and the copier both merge states, so their order does not
 * matter.
 */
import {
  beginResync,
  copyRecords,
  readSourceState,
  savePinnedPosition,
  setProblem,
  storePosition,
  type PinnedPosition,
  type SourceId,
  type SourceState,
} from '../../changelog/index.pg.ts';
import { listCollections, lockBriefly, lockCollections } from '../../tables/catalog.pg.ts';
import { appliedShards, filledShards } from '../../tables/shard-map.pg.ts';
import type { EdgeKind } from '../../model/names.ts';
import { transaction } from '../../postgres/transaction.pg.ts';
import type { EdgeSession } from '../apply/lanes/edge-session.pg.ts';
import { runEdge, type EdgeOptions } from '../apply/lanes/edge.pg.ts';
import { hasCode, PgquorumError } from '../../platform/errors/error.ts';
import { failpoint } from '../../platform/faults/failpoint.ts';
import { withConnection, type ConnectOptions } from '../../postgres/connect.pg.ts';
import { recordMissed } from '../apply/parking/parking.pg.ts';
import type { PinOptions } from './pin-position.pg.ts';
import { prepareEdge, type EdgeEnds, type EdgeSource, type HeldShards } from './prepare-edge.ts';

export interface ResyncedEdgeOptions extends EdgeOptions {
  /** Finds a position to continue from. Everything that the origin commits later arrives by the log. */
  readonly pinPosition: (source: SourceState, wait: PinOptions) => Promise<PinnedPosition>;
  /**
   * A learner gives up a position that is older than this, because the full nodes may have purged rows that the old
   * changes write. If it merged two such changes, or ran a foreign key's action, that write would bring the row back.
   */
  readonly learnerPositionMs?: number;
  /** Called when the edge starts or loses its position, with whether it is in a resync. */
  readonly onResync?: (resyncing: boolean) => void;
}

const isOutdatedSql = `select from pgquorum.node n, pgquorum.full_source s join pgquorum.progress p using (origin, log)
  where n.learners ? n.name and s.origin = $1 and s.log = $2
    and p.commit_time < clock_timestamp() - $3 * interval '1 millisecond'`;

/** Runs the edge like runEdge, and begins a resync if its position is lost. */
export async function runResyncedEdge(options: ResyncedEdgeOptions, signal: AbortSignal): Promise<void> {
  const id = { origin: options.origin.number, log: options.log };
  let synced: string | null = null;
  const prepare = async (control: EdgeSession, stop: AbortSignal): Promise<void> => {
    await prepareEdge(new PostgresEdgeEnds(options, control, stop));
    const now = await readSourceState(control, id);
    options.onResync?.(now?.state === 'resync');
    synced = now?.synced ?? null;
    const values = [id.origin, id.log, options.learnerPositionMs ?? null];
    if ((await control.query(isOutdatedSql, values)).rowCount === 1)
      throw new PgquorumError('position_lost', 'this learner was away for longer than tombstones are kept');
  };
  try {
    await runEdge({ ...options, prepare }, signal);
  } catch (cause) {
    if (!signal.aborted && hasCode(cause, 'position_lost'))
      await begin(options, { ...id, synced, reason: cause.detail });
    throw cause;
  }
}

const connection = ({ origin, target }: EdgeOptions): ConnectOptions => ({
  application: `pgquorum resync ${origin.name} ${target.name}`,
  answerWithinMs: 30_000,
});

async function begin(
  options: ResyncedEdgeOptions,
  { synced, reason, ...id }: SourceId & { readonly synced: string | null; readonly reason: string },
): Promise<void> {
  options.onResync?.(true);
  await withConnection(options.target.address, connection(options), async (control) => {
    if (await beginResync(control, { ...id, reason, synced, phase: 'noting' }))
      options.logger.warn({ reason }, 'changes were missed: starting a resync');
  });
}

class PostgresEdgeEnds implements EdgeEnds<PinnedPosition> {
  readonly #options: ResyncedEdgeOptions;
  readonly #id: SourceId;
  readonly #control: EdgeSession;
  readonly #signal: AbortSignal;
  #source: SourceState | null = null;

  constructor(options: ResyncedEdgeOptions, control: EdgeSession, signal: AbortSignal) {
    this.#options = options;
    this.#id = { origin: options.origin.number, log: options.log };
    this.#control = control;
    this.#signal = signal;
  }

  async source(): Promise<EdgeSource | null> {
    const found = (this.#source = await readSourceState(this.#control, this.#id));
    const position =
      found?.state === 'creating' ? 'new' : found?.resync?.phase === 'noting' ? 'lost' : 'valid';
    return found && { ...found, position };
  }

  async pinPosition(): Promise<PinnedPosition> {
    const onWaiting = async (problem: string): Promise<void> => {
      this.#options.logger.warn(problem);
      await setProblem(this.#control, { ...this.#id, problem }).catch(() => undefined); // at least it was logged
    };
    const position = await this.#options.pinPosition(this.#source!, { signal: this.#signal, onWaiting });
    // The target of a new edge may get shards later, and must then know the requests that were answered for these
    // shards. So copy pgquorum.request_record from the origin.
    if (this.#source!.state === 'creating')
      await withConnection(this.#options.origin.address, connection(this.#options), (origin) =>
        copyRecords(origin, this.#control, this.#signal),
      );
    return position;
  }

  async resumeAfterLoss(position: PinnedPosition): Promise<void> {
    failpoint('resync-slot-noted');
    await this.#control.use((client) => savePinnedPosition(client, this.#id, position));
    failpoint('resync-position-kept');
    this.#options.logger.info(
      { logId: position.logId },
      'recorded the position from which changes are read after the resync: copying the missed changes',
    );
  }

  async foundOnOrigin(held: readonly HeldShards[], brought: 'thin' | null): Promise<string[]> {
    const { origin, log } = this.#options;
    // A Kafka topic has the changes of all collections, so even a thin edge has left nothing out.
    if (held.length === 0 || (log === 'kafka' && brought === 'thin')) return [];
    return withConnection(origin.address, connection(this.#options), async (client) => {
      const found: string[] = [];
      for (const { name, table, map } of await listCollections(client)) {
        const { shards = [] } = held.find(({ collection }) => collection === name) ?? {};
        if (shards.length === 0 || (brought === 'thin' && map === undefined)) continue;
        if ((await filledShards(client, table)).some((shard) => shards.includes(shard))) found.push(name);
      }
      return found;
    });
  }

  begin(
    { position, kind }: { readonly position: PinnedPosition | null; readonly kind: EdgeKind },
    findMissed: (held: readonly HeldShards[]) => Promise<string[]>,
  ): Promise<void> {
    const { origin, log } = this.#id;
    const reason = `the edge from ${this.#options.origin.name} has opened after rows were written`;
    return this.#control.use((client) =>
      transaction(client, async () => {
        await lockBriefly(client, () => lockCollections(client));
        const missed = await findMissed(await appliedShards(client));
        const { rowCount } = await client.query(
          `update pgquorum.source set read_kind = $4,
             state = case when $5 and state = 'creating' then 'ready' else state end
            where origin = $1 and log = $2 and since = $3`,
          [origin, log, this.#source!.since, kind, position !== null],
        );
        if (rowCount === 0) throw new PgquorumError('not_ready', 'the edge was closed meanwhile');
        if (position !== null) await storePosition(client, this.#id, position);
        for (const collection of missed) await recordMissed(client, { collection, origin, reason });
      }),
    );
  }
}
