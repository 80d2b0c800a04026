/**
 * Begins the archive of a backup on one node: the log of all commits after the backup's snapshot. The replication slot
 * is created with an exported snapshot, and the backup dumps the tables in that snapshot. So each transaction is either
 * in the dumps or in the archive.
 *
 * The caller never has to clean up. The backup holds an advisory lock until it is done or killed. After that, the
 * node's replicator keeps the archive if the backup has a manifest, and otherwise drops the slot (keeper.pg.ts).
 */
import type pg from 'pg';
import { lsnFromText } from '#core/changelog/index.ts';
import { requireConfirmedOn, watchSlotCreation, type SlotWait } from '#core/changelog/index.pg.ts';
import type { Position } from '#core/model/changes/change.ts';
import { archiveSlot } from '#core/model/names.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { randomHex, wallClockMs } from '#core/platform/runtime.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { closeClient, connect, withConnection } from '#core/postgres/connect.pg.ts';
import { quoteName, quoteText } from '#core/postgres/identifier.ts';
import { locks } from '#core/postgres/locks.ts';
import { hasCondition } from '#core/postgres/sqlstate.ts';
import { transactionWith } from '#core/postgres/transaction.pg.ts';
import { readShapes } from './shape.pg.ts';
import { boundedMs } from '#core/platform/cluster-clock.ts';

export interface ArchiveRequest extends Omit<SlotWait, 'node'> {
  readonly cluster: string;
  readonly node: ClusterNode;
  /** The id of the backup. It must be a backup of all collections. */
  readonly backup: string;
  /** The folder or S3 URL of the backup target (`BackupTarget.place`). */
  readonly place: string;
}

/** An archive that has begun. Dispose of it after the manifest is written, or when the backup has failed. */
export interface BegunArchive extends AsyncDisposable {
  /** For `set transaction snapshot` and `pg_dump --snapshot`. It is valid until this object is disposed of. */
  readonly snapshot: string;
  /** The WAL position and the time (`at`) of the snapshot. The caller writes both into the backup's manifest. */
  readonly position: Position;
  readonly at: Date;
}

const application = 'pgquorum archive snapshot';

export async function beginArchive(request: ArchiveRequest): Promise<BegunArchive> {
  const { cluster, node, backup, place } = request;
  const slot = archiveSlot(cluster, node.number, randomHex(4));
  // A replication connection accepts only simple queries. After it has created the slot, it must run no further query,
  // because that would end the exported snapshot.
  const owner = await connect(node.address, { application, replication: true });
  try {
    await requireConfirmedOn(owner, node, request.signal);
    await owner.query('set idle_in_transaction_session_timeout = 0');
    await owner.query(`select pg_advisory_lock(${locks.archive(quoteText(slot))})`);
    await owner.query(
      `insert into pgquorum.archive (slot, backup, place, number)
        values (${[slot, backup, place].map(quoteText).join(', ')}, ${node.number})`,
    );
    const { snapshot, position } = await createExporting(owner, slot, request);
    const at = await withConnection(node.address, { application, answerWithinMs: 60_000 }, (client) =>
      describe(client, { slot, snapshot, position }),
    );
    return { snapshot, position, at, [Symbol.asyncDispose]: () => closeClient(owner) };
  } catch (cause) {
    await closeClient(owner);
    throw cause;
  }
}

async function createExporting(
  owner: pg.Client,
  slot: string,
  request: ArchiveRequest,
): Promise<{ snapshot: string; position: Position }> {
  try {
    const { rows } = await watchSlotCreation(owner, { ...request, node: request.node.address }, () =>
      owner.query<{ consistent_point: string; snapshot_name: string }>(
        `CREATE_REPLICATION_SLOT ${quoteName(slot)} LOGICAL pgoutput EXPORT_SNAPSHOT`,
      ),
    );
    return { snapshot: rows[0]!.snapshot_name, position: lsnFromText(rows[0]!.consistent_point) };
  } catch (cause) {
    if (!hasCondition(cause, 'configuration_limit_exceeded')) throw cause;
    throw new PgquorumError(
      'not_ready',
      `node ${request.node.name} has no free replication slot for the archive. Raise max_replication_slots; ` +
        '"pgquorum doctor" says how many are needed',
      { cause },
    );
  }
}

/** Records the tables as the snapshot shows them. Returns a time at or after every commit in the snapshot. */
async function describe(
  client: pg.Client,
  {
    slot,
    snapshot,
    position,
  }: { readonly slot: string; readonly snapshot: string; readonly position: Position },
): Promise<Date> {
  const fromMs = wallClockMs();
  const { rows } = await client.query<{ at: Date }>(
    `select date_trunc('milliseconds', clock_timestamp()) + interval '1 millisecond' as at`,
  );
  const at = new Date(boundedMs(rows[0]!.at.getTime(), { fromMs, toMs: wallClockMs() }));
  const { tables, fingerprints } = await transactionWith(
    client,
    { isolation: 'repeatable read' },
    async () => {
      await client.query(`set transaction snapshot ${quoteText(snapshot)}`);
      return readShapes(client);
    },
  );
  const updated = await client.query(
    `update pgquorum.archive set tables = $2, fingerprints = $3, first_position = $4, position = $4, first_at = $5,
      reached_at = $5 where slot = $1`,
    [slot, JSON.stringify(tables), JSON.stringify(fingerprints), String(position), at],
  );
  if (updated.rowCount === 0)
    throw new PgquorumError(
      'node_unreachable',
      `the connection that holds the snapshot of slot ${slot} was lost`,
    );
  return at;
}
