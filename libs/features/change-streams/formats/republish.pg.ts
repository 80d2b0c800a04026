/**
 * Publishes the changes of an origin's topic again, in a format for other consumers and in a separate topic. Nodes read
 * only the first topic, so problems with the second topic do not affect them.
 *
 * The position is stored on the origin after the second topic has acknowledged everything up to it. So delivery is at
 * least once, and the changes of each key keep the order of the first topic. A session lock makes sure that only one
 * process at a time publishes for each origin and format.
 *
 * The second topic may lose messages that it has acknowledged (acknowledged.ts). So positions of the last minutes are
 * kept too. After a loss, publishing continues from the newest position whose messages the topic still has.
 */
import type pg from 'pg';
import { monotonicMs } from '#core/platform/runtime.ts';
import { OriginCatalog } from '#core/changelog/index.pg.ts';
import { transaction } from '#core/postgres/transaction.pg.ts';
import { NodeLock } from '#core/postgres/node-lock.pg.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import type { LogBatch, Position } from '#core/model/changes/change.ts';
import type { KnownTable } from './debezium.ts';
import type { ChangeLogReader, ChangeLogAppender } from '#core/changelog/index.ts';

export interface RepublishOptions {
  readonly origin: ClusterNode;
  readonly format: string;
  /** Opens the reader of the first topic. The reader knows the id of the topic from the first batch on. */
  readonly openReader: (logId: string | null) => ChangeLogReader & { readonly logId: string | null };
  readonly openAppender: (
    tableOf: (collection: string) => KnownTable | undefined,
  ) => Promise<ChangeLogAppender>;
  /** Called when publishing has started, or when this process is a standby. */
  readonly onHealthy?: () => void;
  readonly onPublished?: (changes: number) => void;
}

const catalogEveryMs = 5000;
const saveEveryMs = 500;
/**
 * How often a position is kept as a fallback in case the second topic loses messages. Within this time, the messages
 * of the previous kept position reach the disk.
 */
const keepEveryMs = 60_000;
const appendsAhead = 4;

/** SQL that rotates the kept positions: age 2 is deleted, age 1 becomes 2, and age 0 (the newest) is copied to 1. */
const ages = [
  'delete from pgquorum.published where format = $1 and age = 2',
  'update pgquorum.published set age = 2 where format = $1 and age = 1',
  `insert into pgquorum.published (format, age, log_id, position, log_end)
   select format, 1, log_id, position, log_end from pgquorum.published where format = $1 and age = 0`,
];

/** Runs until the signal aborts or something fails; the caller restarts it. */
export async function runRepublish(options: RepublishOptions, signal: AbortSignal): Promise<void> {
  const { origin, format } = options;
  const onStandby = (): void => options.onHealthy?.();
  const lock = await NodeLock.take(origin.address, `publish ${format}`, signal, { onStandby });
  const connection = { application: `pgquorum publish ${format}`, answerWithinMs: 30_000 };
  await lock?.connected(origin.address, connection, async (client) => {
    let republishing: Republishing | null = null;
    try {
      republishing = new Republishing(options, { client, lock });
      await republishing.run(signal);
    } finally {
      await republishing?.close();
    }
  });
}

class Republishing {
  readonly #options: RepublishOptions;
  readonly #client: pg.Client;
  readonly #lock: NodeLock;
  readonly #catalog: OriginCatalog;
  /** The second topic has everything up to this position of the first. */
  #held: Position | null = null;
  readonly #inFlight: Promise<void>[] = [];
  #logId: string | null = null;
  #reader: ReturnType<RepublishOptions['openReader']> | null = null;
  #appender: ChangeLogAppender | null = null;
  #catalogMs = -Infinity;
  #savedMs = 0;
  #keptMs = monotonicMs();
  #failure: unknown = null;

  constructor(options: RepublishOptions, { client, lock }: { client: pg.Client; lock: NodeLock }) {
    this.#options = options;
    this.#client = client;
    this.#lock = lock;
    this.#catalog = new OriginCatalog(client);
  }

  async run(signal: AbortSignal): Promise<void> {
    const { openReader, openAppender, onHealthy } = this.#options;
    this.#appender = await openAppender((collection) => this.#catalog.find(collection));
    const { logId, kept } = await this.#start(this.#appender);
    this.#reader = openReader(logId);
    // The first run begins with the oldest message that the first topic still has. Older changes do not count as lost,
    // because no consumer expects them.
    const from = kept ?? (await this.#reader.positions()).first;
    onHealthy?.();
    for await (const batch of this.#reader.read({ from, signal })) {
      await this.#take(batch);
    }
    await Promise.all(this.#inFlight);
    if (this.#failure !== null) throw this.#failure;
    await this.#save();
  }

  async #start(appender: ChangeLogAppender): Promise<{ logId: string | null; kept: Position | null }> {
    const { format } = this.#options;
    const found = await this.#client.query<{
      age: number;
      log_id: string;
      position: string;
      log_end: string;
    }>(
      'select age, log_id, position::text as position, log_end from pgquorum.published where format = $1 order by age',
      [format],
    );
    const newest = found.rows.find((row) => !appender.lacks(row.log_end));
    // Delete the newer positions. They belong to messages that the topic has lost, whose offsets will be used again.
    await this.#client.query('delete from pgquorum.published where format = $1 and age < $2', [
      format,
      newest?.age ?? ages.length,
    ]);
    const logId = newest?.log_id ?? '';
    return {
      logId: logId === '' ? null : logId,
      kept: newest === undefined ? null : BigInt(newest.position),
    };
  }

  async #take(batch: LogBatch): Promise<void> {
    if (this.#failure !== null) throw this.#failure;
    const { onPublished } = this.#options;
    this.#logId = this.#reader!.logId;
    // Debezium's formats can represent only writes.
    const changes = batch.changes.filter(({ kind }) => kind === 'write');
    await this.#refresh(changes.length > 0);
    const before = this.#inFlight.at(-1) ?? Promise.resolve();
    // A batch without changes may end a transaction, so the appender gets it too.
    const appended = this.#appender!.append([{ ...batch, changes }]);
    const done = Promise.all([before, appended]).then(
      () => {
        if (batch.position !== null) this.#held = batch.position;
        onPublished?.(changes.length);
      },
      (cause: unknown) => void (this.#failure ??= cause),
    );
    this.#inFlight.push(done);
    if (this.#inFlight.length > appendsAhead) await this.#inFlight.shift();
    if (monotonicMs() - this.#savedMs > saveEveryMs) await this.#save();
  }

  /**
   * Reloads the catalog, which supplies the columns for deletes. After a table was altered, the columns may be out of
   * date for a few seconds.
   */
  async #refresh(needed: boolean): Promise<void> {
    if (!needed || monotonicMs() - this.#catalogMs < catalogEveryMs) return;
    await this.#catalog.reload();
    this.#catalogMs = monotonicMs();
  }

  async #save(): Promise<void> {
    if (this.#failure !== null) return;
    this.#savedMs = monotonicMs();
    await this.#lock.check();
    if (this.#held === null) return;
    const { format } = this.#options;
    if (monotonicMs() - this.#keptMs > keepEveryMs) {
      this.#keptMs = monotonicMs();
      await transaction(this.#client, async () => {
        for (const text of ages) await this.#client.query(text, [format]);
      });
    }
    await this.#client.query(
      `insert into pgquorum.published (format, age, log_id, position, log_end)
       values ($1, 0, $2, $3, $4)
       on conflict (format, age) do update set log_id = excluded.log_id, position = excluded.position,
       log_end = excluded.log_end`,
      [format, this.#logId ?? '', String(this.#held), this.#appender!.end],
    );
  }

  async close(): Promise<void> {
    await this.#reader?.close();
    await this.#appender?.close();
  }
}
