/** The plain Postgres that the port is compared with. Each play gets a new database without pgquorum. */
import { runtimeDatabase, withClient, withDatabase } from '#local-cluster/database.pg.ts';
import { startServers, type Servers } from '#testing/servers.pg.ts';
import { portRole, testInstallation } from '#testing/template.pg.ts';
import { portPassword } from '../harness/sql-port.ts';
import type { Answer } from './answers.ts';
import { Psql } from './psql.ts';
import type { Step } from './steps.ts';

export const createOwnerSql = `create role ${portRole} login password '${portPassword}'`;

/** Autovacuum and JIT would change plans and cost time, at other moments on each server. */
export const serverSettings = { autovacuum: 'off', jit: 'off', full_page_writes: 'off' };

/** Makes each new sequence draw the numbers that it draws on the writer. */
export const stepSequencesSql = ({
  first,
  step,
}: {
  first: number;
  step: number;
}): string => `create schema stepping;
  create function stepping.step() returns event_trigger language plpgsql security definer as $$
  declare
    one pg_sequence;
  begin
    for one in select s.* from pg_event_trigger_ddl_commands() c join pg_sequence s on s.seqrelid = c.objid
      where c.command_tag = 'CREATE SEQUENCE' and c.schema_name <> 'pg_temp'
        and s.seqincrement = 1 and not s.seqcycle and s.seqstart < s.seqmax::numeric - 2 * ${step}
    loop
      execute format('alter sequence %s increment ${step} restart %s', one.seqrelid::regclass,
        one.seqstart + ((${first} - one.seqstart::numeric) % ${step} + ${step}) % ${step});
    end loop;
  end $$;
  create event trigger step on ddl_command_end execute function stepping.step()`;

export class PlainPostgres implements AsyncDisposable {
  readonly #servers: Servers;

  private constructor(servers: Servers) {
    this.#servers = servers;
  }

  static async start(): Promise<PlainPostgres> {
    const plain = new PlainPostgres(await startServers({ count: 1, settings: serverSettings }));
    await plain.#asSuper('postgres', createOwnerSql, 'create database empty template template0');
    await plain.#asSuper('empty', 'create extension vector', `alter schema public owner to ${portRole}`);
    return plain;
  }

  async #asSuper(database: string, ...statements: string[]): Promise<void> {
    await withClient(withDatabase(this.#servers.nodes[0]!.superUrl, database), async (client) => {
      for (const statement of statements) await client.query(statement);
    });
  }

  /** Returns fewer answers than steps if the file skips itself. A superuser runs `preparation` first. */
  async play(steps: readonly Step[], preparation = ''): Promise<Answer[]> {
    const { superUrl } = this.#servers.nodes[0]!;
    await withClient(superUrl, async (client) => {
      for (const { gid } of (await client.query<{ gid: string }>('select gid from pg_prepared_xacts')).rows)
        await client.query(`rollback prepared ${client.escapeLiteral(gid)}`);
    });
    await this.#asSuper(
      'postgres',
      `drop database ${runtimeDatabase} with (force)`,
      `create database ${runtimeDatabase} template empty strategy file_copy`,
      `grant all on database ${runtimeDatabase} to ${portRole}`,
      `alter role ${portRole} reset all`,
    );
    if (preparation !== '') await this.#asSuper(runtimeDatabase, preparation);
    const url = Object.assign(new URL(superUrl), { username: portRole, password: portPassword }).href;
    await using psql = new Psql({ pgBin: (await testInstallation(18)).folder, url, options: '' });
    const answers = [];
    for (const step of steps) if (!psql.hasQuit) answers.push(await psql.play(step));
    return answers;
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.#servers[Symbol.asyncDispose]();
  }
}
