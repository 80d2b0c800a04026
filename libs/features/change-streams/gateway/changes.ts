/** Streams of the changes of a collection. A gateway serves a limited number at once, and ends them when it stops. */
import type { OnApplicationShutdown, OnModuleDestroy } from '@nestjs/common';
import { positionText, type StreamPosition } from '../streams/position.ts';
import { TransactionPlaces, type PlacedChange } from '#core/changelog/index.ts';
import type { ChangeStep, ChangeStreams } from '../streams/streams.ts';
import type { Nodes } from '#core/nodes/index.pg.ts';
import type { CollectionRow } from '#core/tables/catalog.pg.ts';
import { checkTenant, isOfTenant } from '#core/tables/tenants.ts';
import { collectionEpochOf } from '#core/tables/epoch.ts';
import { defaultTimeoutMs } from '#core/quorum/index.ts';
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
  /** A position that an earlier stream returned, `now` or `earliest`. */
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

export interface OpenChangeStream {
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
  readonly #open = new OpenStreams({ of: 'changes' });

  constructor({
    streams,
    directory,
    aliases,
    nodes,
  }: {
    streams: ChangeStreams;
    directory: CollectionDirectory;
    aliases: Aliases;
    nodes: Nodes;
  }) {
    this.#streams = streams;
    this.#directory = directory;
    this.#aliases = aliases;
    this.#nodes = nodes;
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
      const { position, steps } = await this.#streams.open({
        from,
        signal,
        caller,
        until: until === undefined ? undefined : () => this.#barriers(signal),
      });
      return { position, steps: ofCollection(steps, found, caller.tenant, checkName), textOf, signal };
    });
  }

  async #barriers(signal: AbortSignal): Promise<Map<string, bigint>> {
    const deadline = deadlineIn(defaultTimeoutMs, signal);
    const barriers = await Promise.all(
      this.#nodes.all.map((node) =>
        node.run(deadline, (client) => new PostgresLog({ node, client }).barrier()),
      ),
    );
    return new Map(barriers.map(({ origin, position }) => [origin.name, BigInt(position)]));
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
