/**
 * Stock Postgres with the roles and rights of a managed service, as docs/operating/deploying.md and its sources
 * describe them. A right that no source confirms is left out.
 *
 * Providers let their administrator run some statements of a superuser, by a hook in the server. Here a function does
 * that, and `asAdministrator` puts it around those statements. The server checks all others as usual.
 */
import type { NodeAddress } from '#core/platform/config/settings.ts';
import { quoteText } from '#core/postgres/identifier.ts';
import { originTrials } from '#core/postgres/rights.pg.ts';
import { withClient, withDatabase } from '#local-cluster/database.pg.ts';
import { startServers, type TestServer } from '#testing/servers.pg.ts';
import { psql } from '../../cli/administrator.ts';

interface Rights {
  /** The provider's role that the administrator is a member of. Null if the administrator is a superuser. */
  readonly group: string | null;
  /** The rights of the group. It cannot grant these to others. */
  readonly may?: readonly ('replica role' | 'origins' | 'event triggers')[];
  /** Only members of rds_replication may replicate. */
  readonly rds?: true;
  /** pgquorum logs in as the administrator, and the provider has created the database. */
  readonly oneRole?: true;
  readonly settings?: Readonly<Record<string, string>>;
  /** SQL that creates the provider's objects in each database. */
  readonly objects?: string;
}

const rds = { group: 'rds_superuser', may: ['replica role', 'event triggers'], rds: true } as const;

const rights = {
  RDS: rds,
  Aurora: { ...rds, objects: `create function pg_catalog.aurora_version() returns text return '16'` },
  'Cloud SQL': { group: 'cloudsqlsuperuser', may: ['origins', 'event triggers'] },
  AlloyDB: { group: 'alloydbsuperuser', may: ['event triggers'] },
  Azure: { group: 'azure_pg_admin', may: ['origins'] },
  Supabase: {
    group: 'privileged',
    may: ['replica role', 'event triggers'],
    oneRole: true,
    settings: { wal_level: 'logical', max_replication_slots: '5', max_wal_senders: '5' },
    objects:
      'create role supabase_admin; create schema extensions; create extension vector schema extensions',
  },
  Neon: {
    group: 'neon_superuser',
    may: ['event triggers'],
    oneRole: true,
    settings: { fsync: 'off', 'neon.timeline_id': '0123abcd' },
  },
  'Crunchy Bridge': { group: null },
} satisfies Record<string, Rights>;

export type ProviderName = keyof typeof rights;
export const providerNames = Object.keys(rights) as ProviderName[];

const hook = (group: string): string => `create schema provider; grant usage on schema provider to ${group};
  create function provider.run(statement text) returns void language plpgsql security definer as $$ begin
    execute statement;
    update pg_catalog.pg_event_trigger set evtowner = session_user::regrole;
  end $$`;

export class ManagedServer implements AsyncDisposable {
  readonly provider: ProviderName;
  readonly rights: Rights;
  readonly server: TestServer;
  /** The address for pgquorum. Its role and its database may not exist yet. */
  readonly node: NodeAddress;
  readonly #dispose: () => PromiseLike<void>;

  private constructor(provider: ProviderName, server: TestServer, dispose: () => PromiseLike<void>) {
    this.provider = provider;
    this.rights = rights[provider];
    this.server = server;
    const name = provider.toLowerCase().replace(' ', '');
    this.node = { name, zone: name, weight: 1, url: this.urlOf(this.role) };
    this.#dispose = dispose;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.#dispose();
  }

  static async start(provider: ProviderName): Promise<ManagedServer> {
    const { settings }: Rights = rights[provider];
    const servers = await startServers({
      count: 1,
      // The providers alternate between Postgres 18 and 16, so that both are tested.
      major: providerNames.indexOf(provider) % 2 === 0 ? 18 : 16,
      fsync: true,
      originPrivileges: false,
      settings: { wal_level: 'replica', ...settings },
    });
    const managed = new ManagedServer(provider, servers.nodes[0]!, () => servers[Symbol.asyncDispose]());
    await managed.#install().catch(async (cause: unknown) => {
      await managed[Symbol.asyncDispose]();
      throw cause;
    });
    return managed;
  }

  get role(): string {
    return this.rights.oneRole ? 'admin' : 'mover';
  }

  urlOf(role: string): string {
    return `postgres://${role}:secret@127.0.0.1:${this.server.port}/shop`;
  }

  async #install(): Promise<void> {
    const { group, may = [], rds: isRds, oneRole, objects = '' } = this.rights;
    if (group === null) return psql(this.server, `create role admin superuser login password 'secret'`);
    const origins = `grant execute on function ${Object.keys(originTrials).join()} to ${group}`;
    await psql(
      this.server,
      `create role ${group};
      create role admin login password 'secret' createrole createdb ${isRds ? '' : 'replication'};
      grant ${group} to admin with admin option;
      ${isRds ? `create role rds_replication; grant rds_replication to ${group} with admin option;` : ''}
      ${may.includes('replica role') ? `grant set on parameter session_replication_role to ${group};` : ''}
      alter database template0 allow_connections true;
      \\connect template0
      ${hook(group)}; ${may.includes('origins') ? origins : ''}; ${objects};
      \\connect postgres
      ${oneRole ? 'create database shop owner admin template template0' : ''}`,
    );
  }

  /** Runs a script in psql, which begins in the database `postgres`. Fails at the first error. */
  async asAdministrator(script: string): Promise<void> {
    const { group, may = [], rds: isRds } = this.rights;
    const hooked = may.includes('event triggers')
      ? /^(create event trigger [^;]*|(create|alter) extension .*);$/gm
      : /^(create|alter) extension .*;$/gm;
    const text =
      group === null
        ? script
        : script.replaceAll(hooked, (statement) => `select provider.run(${quoteText(statement)});`);
    await psql({ superUrl: this.urlOf('admin') }, text);
    if (!isRds) return;
    await withClient(withDatabase(this.server.superUrl, 'postgres'), (client) =>
      client.query(`do $$ begin
        if pg_has_role('mover', 'rds_replication', 'usage') then alter role mover replication; end if;
      end $$`),
    );
  }

  /** The steps that the customer takes in the provider's console. */
  async switchOnLogicalReplication(): Promise<void> {
    await psql(this.server, `alter system set wal_level = 'logical'`);
    await this.server.restart();
  }
}
