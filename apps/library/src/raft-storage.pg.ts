/**
 * The cluster's own Raft storage, for the state machine of a program. That storage expects its tables, and erases the
 * log of any other member that it finds in them. So this file creates the tables, and refuses a database in use.
 */
import type pg from 'pg';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { loadMigrations, migrate } from '#core/postgres/migrate.pg.ts';
import type { RaftStorage, RaftWrite, StoredRaft } from '#core/raft/ports.ts';
import { PostgresRaftStorage as MemberStorage } from '#core/raft/storage.pg.ts';

export interface PostgresRaftOptions {
  /** A database that no other Raft node and no pgquorum cluster uses. Its role must be able to create a schema. */
  readonly url: string;
  /** The id of the `RaftNode`. The database belongs to this id from the first start on. */
  readonly id: number;
}

/** Returns the member that the database belongs to. Of two first starts at the same time, one wins. */
const ownerSql = `insert into pgquorum.raft as r (epoch, member, server_started)
  values (0, $1, pg_postmaster_start_time())
  on conflict (only_row) do update set member = r.member returning r.member`;

export class PostgresRaftStorage implements RaftStorage {
  readonly #options: PostgresRaftOptions;
  readonly #storage: MemberStorage;

  /** Connects when the node starts. */
  constructor(options: PostgresRaftOptions) {
    this.#options = options;
    this.#storage = new MemberStorage({ url: options.url, name: String(options.id) }, options.id);
  }

  /** Throws `settings_invalid` if the database belongs to another Raft node, or to a cluster. */
  async open(): Promise<StoredRaft | undefined> {
    const { url, id } = this.#options;
    const connection = { application: 'pgquorum raft', answerWithinMs: 10_000 };
    await withConnection({ url, name: String(id) }, connection, async (client) => {
      const { rowCount } = await client.query(`select where to_regclass('pgquorum.node') is not null`);
      if (rowCount === 1) throw inUse(id, 'a pgquorum cluster');
      await createTables(client);
      const { member } = (await client.query<{ member: number }>(ownerSql, [id])).rows[0]!;
      if (member !== id) throw inUse(id, `Raft node ${member}`);
    });
    return this.#storage.open();
  }

  write(write: RaftWrite): Promise<void> {
    return this.#storage.write(write);
  }

  close(): Promise<void> {
    return this.#storage.close();
  }
}

const inUse = (id: number, owner: string): PgquorumError =>
  new PgquorumError(
    'settings_invalid',
    `url: the database of Raft node ${id} belongs to ${owner}; give each Raft node a database of its own`,
  );

/**
 * Runs only the migrations of the Raft tables, which have `consensus` in their names. They are numbered from 1 here, so
 * a cluster finds other checksums than its own, and refuses this database too.
 */
async function createTables(client: pg.Client): Promise<void> {
  const migrations = (await loadMigrations()).filter(({ name }) => name.includes('consensus'));
  await migrate(
    client,
    migrations.map((migration, at) => ({ ...migration, number: at + 1 })),
  );
}
