/** Streams of the changes of a collection. A gateway serves a limited number at once, and ends them when it stops. */
import type { OnApplicationShutdown, OnModuleDestroy } from '@nestjs/common';
import { positionText, type StreamPosition } from '../streams/position.ts';
import { TransactionPlaces, type PlacedChange } from '#core/changelog/index.ts';
import type { ChangeStep, ChangeStreams, OpenChanges, OpenOptions } from '../streams/streams.ts';
import { readSnapshot, type SnapshotPage } from '../streams/snapshot.pg.ts';
import { hlcMs } from '#core/model/clocks/hlc.ts';
import type { ReplicaRouter } from '#core/quorum/index.pg.ts';
import type { Nodes } from '#core/nodes/index.pg.ts';
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import { checkTenant, isOfTenant } from '#core/tables/tenants.ts';
import { collectionEpochOf } from '#core/tables/epoch.ts';
import { defaultTimeoutMs, type Token } from '#core/quorum/index.ts';
import { plainChange } from '#core/rows/index.ts';
import type { Aliases, CollectionDirectory } from '#core/ddl/index.pg.ts';
import { anyCollection, isDataChange, keyText, type DataChange } from '#core/model/changes/change.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { oneOf } from '#core/platform/requests/fields.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';
import { PostgresLog } from '#core/replication/index.pg.ts';
import type { Caller } from '#host/gateway/serving/caller.ts';
import { OpenStreams, type StreamCaller } from '#host/gateway/serving/open-streams.ts';

export interface ChangesCall {
  readonly collection: string;
  /** Set if the caller has named the collection by this alias. */
  readonly alias: string | undefined;
  /** A position that an earlier stream returned, `now`, `earliest` or `snapshot`. */
  readonly from: string;
  /** `now` ends the stream when it has everything that is committed now. */
  readonly until: unknown;
  readonly caller: StreamCaller & Pick<Caller, 'tenant'>;
}

/**
 * One step of a stream: the changes of one collection that can be sent after a batch of the change log was read. Each
 * change has an index within its transaction, which counts only the changes of this collection.
 */
export interface CollectionStep extends ChangeStep {
  readonly changes: readonly PlacedChange<DataChange>[];
}

/** Existing rows and tombstones, as changes. Each is a transaction of its own. */
export interface SnapshotStep {
  /** The node that was read. */
  readonly origin: string;
  readonly changes: readonly PlacedChange<DataChange>[];
}

export interface OpenChangeStream {
  /** With `from=snapshot`: at least one step. `position` is valid only for a client that has got all of them. */
  readonly snapshot: AsyncIterable<SnapshotStep> | null;
  readonly position: StreamPosition;
  readonly steps: AsyncGenerator<CollectionStep, void>;
  /** Formats a position for the client. */
  readonly textOf: (position: StreamPosition) => string;
  /** Aborts when the client has disconnected or the gateway stops. */
  readonly signal: AbortSignal;
}

export class ChangeOperations implements OnModuleDestroy, OnApplicationShutdown {
  readonly #streams: ChangeStreams;
  readonly #directory: CollectionDirectory;
  readonly #aliases: Aliases;
  readonly #nodes: Nodes;
  readonly #router: ReplicaRouter;
  readonly #open = new OpenStreams({ of: 'changes' });

  constructor({
    streams,
    directory,
    aliases,
    nodes,
    router,
  }: {
    streams: ChangeStreams;
    directory: CollectionDirectory;
    aliases: Aliases;
    nodes: Nodes;
    router: ReplicaRouter;
  }) {
    this.#streams = streams;
    this.#directory = directory;
    this.#aliases = aliases;
    this.#nodes = nodes;
    this.#router = router;
  }

  /**
   * Opens a stream. The stream fails if the requested name or alias later points to another collection, because
   * versions of two collections cannot be compared. If the caller used an alias, each stream position begins with the
   * name of the collection, so that the switch is also detected when the client resumes.
   */
  async open({ collection, alias, from: rawFrom, until, caller }: ChangesCall): Promise<OpenChangeStream> {
    if (until !== undefined) oneOf('until', until, ['now']);
    const name = alias ?? collection;
    const [, owner = name, from = rawFrom] = /^(\w+)-(\d+~.*)$/.exec(rawFrom) ?? [];
    if (owner !== collection && from.includes('~')) throw switched(name);
    const textOf = (position: StreamPosition): string =>
      `${alias === undefined ? '' : `${collection}-`}${positionText(position)}`;
    const checkName = (): void => {
      if (this.#aliases.resolve(name) !== collection) throw switched(name);
    };
    return this.#open.open(caller, async (signal) => {
      const found = await this.#directory.get(collection, deadlineIn(defaultTimeoutMs, signal));
      checkTenant(found, caller.tenant);
      const ends = async () =>
        new Map(
          (await this.#barriers(signal)).map(({ origin, position }) => [origin.name, BigInt(position)]),
        );
      const options = { from, signal, caller, until: until === undefined ? undefined : ends };
      const { position, steps, pages } =
        from === 'snapshot'
          ? await this.#openSnapshot(collection, options)
          : { ...(await this.#streams.open(options)), pages: null };
      return {
        snapshot: pages && asChanges(pages, found, caller.tenant),
        position,
        steps: ofCollection(steps, found, caller.tenant, checkName),
        textOf,
        signal,
      };
    });
  }

  async #openSnapshot(
    collection: string,
    options: OpenOptions & Pick<ChangesCall, 'caller'>,
  ): Promise<OpenChanges & { pages: AsyncIterable<SnapshotPage> }> {
    const { signal, caller } = options;
    const streams = this.#streams;
    const { position } = await streams.open({ from: 'now', signal });
    const positions = (await this.#barriers(signal)).map(
      ({ origin, ...barrier }) => ({ ...barrier, origin: origin.number }) as Token['positions'][number],
    );
    // The stream is opened after the last page, which checks that its position has not expired meanwhile.
    async function* steps(): OpenChanges['steps'] {
      yield* (await streams.open({ ...options, from: positionText(position) })).steps;
    }
    const token = { collection, writes: [], positions };
    return { position, steps: steps(), pages: readSnapshot(this.#router, { token, signal, caller }) };
  }

  #barriers(signal: AbortSignal): Promise<Awaited<ReturnType<PostgresLog['barrier']>>[]> {
    const deadline = deadlineIn(defaultTimeoutMs, signal);
    return Promise.all(
      this.#nodes.full.map((node) =>
        node.run(deadline, (client) => new PostgresLog({ node, client }).barrier()),
      ),
    );
  }

  onModuleDestroy(): void {
    this.#open.end();
  }

  /** Runs when no client is connected any more. */
  async onApplicationShutdown(): Promise<void> {
    await this.#streams.close();
  }
}

const switched = (name: string): PgquorumError =>
  new PgquorumError('position_expired', `${name} stands for another collection than at this position`);

/**
 * Returns the change if it belongs to the tenant. Also checks the collection's epoch, which distinguishes it from
 * dropped or later collections with the same name. Those may have no tenants, and their ids may begin with the tenant's
 * prefix by chance.
 */
function forTenant({ name, table, epoch }: CollectionRow, tenant: string, change: DataChange): DataChange[] {
  const written = collectionEpochOf(change.kind === 'write' ? change.version : change.record.loser);
  if (written > epoch) throw switched(name);
  return written === BigInt(epoch) && isOfTenant(tenant, keyText(change.key))
    ? [plainChange(table, tenant, change)]
    : [];
}

async function* asChanges(
  pages: AsyncIterable<SnapshotPage>,
  found: CollectionRow,
  tenant: string | null,
): AsyncGenerator<SnapshotStep, void> {
  const place = { index: 0, last: true, rowByRow: 'fetched' } as const;
  for await (const { node, states } of pages)
    yield {
      origin: node,
      changes: states.flatMap((state) => {
        const { dot, hlc } = state.version;
        const commit = { origin: dot.origin, commitTimeMs: hlcMs(hlc), commitLsn: 0n };
        const changes = tenant === null ? [state] : forTenant(found, tenant, state);
        return changes.map((change) => ({ change, commit, place }));
      }),
    };
}

async function* ofCollection(
  steps: AsyncGenerator<ChangeStep, void>,
  found: CollectionRow,
  tenant: string | null,
  checkName: () => void,
): AsyncGenerator<CollectionStep, void> {
  const collection = found.name;
  const origins = new Map<string, TransactionPlaces<DataChange>>();
  for await (const step of steps) {
    checkName();
    const { batch, origin } = step;
    const all = batch?.changes ?? [];
    const gap = all.find(
      (change) => change.kind === 'gap' && [collection, anyCollection].includes(change.collection),
    );
    if (gap?.kind === 'gap')
      throw new PgquorumError(
        'position_expired',
        `the log of ${step.origin} lacks changes of ${collection}${tenant === null ? `: ${gap.reason}` : ''}`,
      );
    const changes = all
      .filter(isDataChange)
      .filter((change) => change.collection === collection)
      .flatMap((change) => (tenant === null ? change : forTenant(found, tenant, change)));
    if (batch !== null && !origins.has(origin)) origins.set(origin, new TransactionPlaces());
    yield { ...step, changes: batch === null ? [] : origins.get(origin)!.place(batch, changes) };
  }
}
