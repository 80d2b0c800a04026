/**
 * A fixture: a collection on one node, a session that applies changes to it, and hand-made changes of a fake origin.
 */
import type { TableImage, WriteChange } from '#core/model/changes/change.ts';
import type { HlcValue, NodeNumber } from '#core/model/clocks/dot.ts';
import { hlcFromMs } from '#core/model/clocks/hlc.ts';
import type { Epoch, ShardNumber, Version } from '#core/model/versioning/version.ts';
import { ApplySession } from '#core/replication/apply/target/session.pg.ts';
import { applyTransaction, type LogRequest } from '#core/replication/apply/transaction/transaction.pg.ts';
import type { Cluster } from '../harness/cluster.ts';

export const originNumber = 9 as NodeNumber;

export const imageOf = (collection: string): TableImage => ({
  collection,
  columns: [
    { name: 'id', type: 'text', isKey: true },
    { name: 'embedding', type: 'vector', isKey: false },
    { name: 'metadata', type: 'jsonb', isKey: false },
  ],
});

export interface Content {
  /** The first number of the vector. Without it the change is a delta. */
  readonly vector?: number | undefined;
  readonly note: string;
}

/** Builds a change without `base`, the field that names the version which the write has replaced. */
export function changeOf(table: TableImage, key: string, version: Version, content: Content): WriteChange {
  const { collection } = table;
  const change = { kind: 'write', collection, key: [key], shard: 0 as ShardNumber, version } as const;
  const single = { ...change, row: null, seen: null, losers: [], requests: [] };
  if (version.deleted) return single;
  const id = Buffer.from(key);
  const metadata = Buffer.from(`\x01${JSON.stringify({ note: content.note })}`);
  if (content.vector === undefined) return { ...single, delta: { table, values: [id, undefined, metadata] } };
  const vector = Buffer.alloc(16);
  vector.writeInt16BE(3);
  vector.writeFloatBE(content.vector, 4);
  return { ...single, row: { table, values: [id, vector, metadata] } };
}

let made = 0;

export class ApplyScene implements AsyncDisposable {
  readonly cluster: Cluster;
  readonly name: string;
  readonly session: ApplySession;
  readonly image: TableImage;
  /** The errors that the server has sent to the session. The server has also written them to its log. */
  readonly errors: string[] = [];
  /** The notices in which the server says why it has refused a commit. They are not in the server log. */
  readonly refusals: string[] = [];
  readonly #winners = new Map<string, Version>();
  #counter = 0;

  private constructor(cluster: Cluster, name: string, session: ApplySession) {
    this.cluster = cluster;
    this.name = name;
    this.session = session;
    this.image = imageOf(name);
    session.client.connection.on('errorMessage', ({ code, message }: { code: string; message: string }) => {
      if (code !== '25P02') this.errors.push(message);
    });
    session.client.on('notice', ({ message }) => this.refusals.push(message!));
  }

  static async on(cluster: Cluster, url = cluster.nodes[0]!.url): Promise<ApplyScene> {
    const name = `docs${(made += 1)}`;
    await cluster.create(name, { shards: 2 });
    const node = { ...cluster.numbered[0]!.address, url };
    return new ApplyScene(
      cluster,
      name,
      await ApplySession.open({ node, application: name, originName: null }),
    );
  }

  /** Keeps the session from reading the definition of the table again, however long the test takes. */
  async keepDefinition(): Promise<void> {
    const table = await this.session.catalog.table(this.name);
    this.session.catalog.known = () => table;
  }

  /** The next write of the origin. Without content it is a delete. */
  write(key: string, content?: Content, request: string | null = null): WriteChange {
    const before = this.#winners.get(key);
    const counter = (this.#counter += 1);
    const version: Version = {
      epoch: 0n as Epoch,
      hlc: ((hlcFromMs(Date.now()) as bigint) + BigInt(counter)) as HlcValue,
      dot: { origin: originNumber, counter },
      clock: { [originNumber]: counter },
      deleted: content === undefined,
      request,
      crdt: null,
    };
    this.#winners.set(key, version);
    const base = before === undefined ? null : { dot: before.dot };
    return { ...changeOf(this.image, key, version, content ?? { note: '' }), base };
  }

  apply(changes: readonly WriteChange[], more: Partial<LogRequest> = {}) {
    return applyTransaction(this.session, {
      kind: 'log',
      changes,
      progress: null,
      flushedLater: false,
      lockTimeoutMs: 300_000,
      ...more,
    });
  }

  /** Replaces `$rows`, `$versions` and `$name` by the table, the version table and the name of the collection. */
  sql(text: string): string {
    return text
      .replaceAll('$rows', this.name)
      .replaceAll('$versions', `pgquorum.version_${this.name}`)
      .replaceAll('$name', `'${this.name}'`);
  }

  query<R extends Record<string, unknown>>(text: string, values: unknown[] = []): Promise<R[]> {
    return this.cluster.query<R>(0, this.sql(text), values);
  }

  /** Each row as `key vector note`. */
  async rows(): Promise<string[]> {
    const rows = await this.query<{ line: string }>(
      `select concat_ws(' ', id, (embedding::real[])[1], metadata ->> 'note') as line from $rows order by id`,
    );
    return rows.map(({ line }) => line);
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.session.close();
  }
}
