/**
 * One of three nodes is under Patroni, with the configuration that `pgquorum doctor` prints. The tests follow each
 * other on one cluster, while three writers write. Anti-entropy is off, so that it cannot hide lost writes.
 */
import { once } from 'node:events';
import { connect } from 'node:net';
import { setTimeout as sleep } from 'node:timers/promises';
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { frame, int32, requestCodes } from '#core/writer/sql-port/frames.ts';
import { createPool } from '#core/postgres/connect.pg.ts';
import { grantOrigins, runtimeRole, withClient } from '#local-cluster/database.pg.ts';
import { freshNodes } from '#testing/fresh-nodes.pg.ts';
import { Patroni, patroniPython, type Member } from '#testing/patroni.ts';
import { query } from '#testing/query.pg.ts';
import type { TestNode } from '#testing/servers.pg.ts';
import { portRole, type TestMajor } from '#testing/template.pg.ts';
import { eventually, longWait } from '#testing/wait.ts';
import { runCli } from '../cli/run.ts';
import { convergedServers } from '../harness/checkers/states.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { createPortRole, portPassword, sqlPortEnv } from '../harness/sql-port.ts';

const python = await patroniPython();
if (python.kind === 'unavailable') process.stderr.write(`skipped: Patroni (${python.reason})\n`);

const insertSql = `insert into docs (id, embedding) values ($1, '[1,2,3]')`;
const slotsSql = `select slot_name from pg_replication_slots where slot_type = 'logical' and not temporary order by 1`;

/** Writes new keys until it is disposed, and remembers those that were acknowledged. */
function startWriter(name: string, write: (id: string) => Promise<unknown>) {
  const acknowledged: string[] = [];
  let isStopped = false;
  const done = (async () => {
    for (let number = 0; ; number++) {
      if (isStopped) return;
      const id = `${name}-${number}`;
      // While the node is away, writes may fail.
      const [outcome] = await Promise.allSettled([write(id)]);
      if (outcome.status === 'fulfilled') acknowledged.push(id);
      await sleep(100);
    }
  })();
  const stop = (): Promise<void> => {
    isStopped = true;
    return done;
  };
  return { name, acknowledged, [Symbol.asyncDispose]: stop };
}

export function describeUnderPatroni(major: TestMajor): void {
  (python.kind === 'available' ? describe : describe.skip)(`Postgres ${major} under Patroni`, () => {
    const stack = new AsyncDisposableStack();
    let patroni: Patroni;
    let one: Member;
    let two: Member;
    let others: readonly TestNode[];
    let cluster: Cluster;
    let writers: ReturnType<typeof startWriter>[];

    beforeAll(async () => {
      patroni = stack.use(await Patroni.create((python as { python: string }).python, major));
      [one, two] = patroni.members;
      const [fresh] = await Promise.all([freshNodes({ count: 2 }), patroni.startPrimary()]);
      others = stack
        .use(fresh)
        .nodes.map((node, at) => ({ ...node, name: `n${at + 2}`, zone: `z${at + 2}` }));
      await withClient(one.superUrl, (client) => grantOrigins(client, runtimeRole));
      cluster = stack.use(
        await startCluster({
          name: fresh.cluster,
          nodes: [{ ...one, name: 'n1', url: patroni.url }, ...others],
          collections: { docs: { shards: 4 } },
          env: { ...sqlPortEnv, PGQUORUM_ZONE: one.zone, PGQUORUM_VERIFY_ROWS_PER_S: '0' },
          started: false,
        }),
      );
      const { stdout } = await runCli(['doctor'], { env: cluster.env() });
      expect(stdout).toMatch(/^patronictl edit-config .*wal_level=logical/m);
      await patroni.shell(/^patronictl edit-config .*/m.exec(stdout)![0]);
      await eventually('a restart is pending', async () => {
        const answer = await fetch(`http://127.0.0.1:${one.apiPort}/patroni`);
        return ((await answer.json()) as { pending_restart?: boolean }).pending_restart === true;
      });
      await patroni.shell(`${/patronictl restart .*/.exec(stdout)![0]} --force`);
      await createPortRole(cluster);
      await patroni.startMember(two);
      await patroni.until(two, 'synchronous');
      await cluster.start();
      const pool = stack.adopt(createPool(patroni, { application: 'a user', max: 1 }), (it) => it.end());
      const client = cluster.client();
      writers = [
        startWriter('here', (id) => pool.query(insertSql, [id])),
        startWriter('peer', (id) => query(others[0]!, insertSql, [id])),
        startWriter('gateway', async (id) => {
          const { results } = await client.vectors.upsert('docs', [{ id, embedding: [1, 2, 3] }]);
          expect(results).toMatchObject([{ id, coordinator: expect.any(String) }]);
        }),
      ].map((writer) => stack.use(writer));
      await keepsAllWrites(one);
    });
    afterAll(() => stack.disposeAsync());

    /** Waits until each writer has written again, each acknowledged write is on each node, and all edges are ready. */
    async function keepsAllWrites(primary: Member): Promise<void> {
      for (const { name, acknowledged } of writers) {
        const before = acknowledged.length;
        await eventually(`the writer ${name} writes`, () => acknowledged.length > before + 1, longWait);
      }
      const ids = writers.flatMap(({ acknowledged }) => acknowledged);
      const lacksSql = `select id from unnest($1::text[]) id except select id from docs
        union all select 'edge from ' || origin || ': ' || state from pgquorum.source where state <> 'ready'`;
      for (const node of [primary, ...others])
        await eventually(
          `${node.name} has all writes`,
          async () => {
            expect(await query(node, lacksSql, [ids])).toEqual([]);
            return true;
          },
          { ...longWait, everyMs: 250 },
        );
    }

    async function resyncsWith(primary: Member): Promise<object[]> {
      const sql = `select body from pgquorum.event where type = 'resync' and body ->> 'happened' <> 'renumbered'`;
      return (await Promise.all([primary, ...others].map((node) => query(node, sql)))).flat();
    }

    test('a restart keeps the slots, loses no write, and needs no resync', async () => {
      const slots = await query(one, slotsSql);
      await patroni.shell('patronictl restart shop one --force');
      await keepsAllWrites(one);
      expect(await resyncsWith(one)).toEqual([]);
      expect(await query(one, slotsSql)).toEqual(slots);
    });

    test('a switchover loses no write, and with failover slots it needs no resync', async () => {
      await patroni.until(two, 'synchronous');
      if (major >= 17)
        await eventually(
          'the standby has the slots',
          async () => {
            // A slot advances with this record, which an idle server writes only every 15 seconds. A reload wakes the
            // standby's worker, which may sleep for 30 seconds.
            await query({ url: one.superUrl }, 'select pg_log_standby_snapshot()');
            await query({ url: two.superUrl }, 'select pg_reload_conf()');
            expect(await query(two, slotsSql)).toEqual(await query(one, slotsSql));
            const sql = 'select mirrored from pgquorum.nonce order by lsn desc limit 1';
            return (await query<{ mirrored: boolean }>(two, sql))[0]?.mirrored;
          },
          { ...longWait, everyMs: 500 },
        );
      await patroni.shell('patronictl switchover shop --leader one --candidate two --force');
      await keepsAllWrites(two);
      if (major >= 17) expect(await resyncsWith(two)).toEqual([]);
    });

    test('the callback drops the slots of the former primary', async () => {
      const sql = `select slot_name from pg_replication_slots s
        where slot_type = 'logical' and to_jsonb(s) ->> 'synced' is distinct from 'true'`;
      await eventually('the slots are gone', async () => (await query(one, sql)).length === 0);
    });

    test('the SQL port relays sessions and cancel requests to the new primary', async () => {
      const { sqlPort } = cluster.gateways[0]!;
      const url = `postgres://${portRole}:${portPassword}@127.0.0.1:${sqlPort}/pgquorum`;
      const session = await eventually('a session is on the new primary', async () => {
        const opened = await cluster.session(url, { options: '-c pgquorum.route=nearest' });
        const { rows } = await opened.query<{ port: number }>('select inet_server_port() as port');
        if (rows[0]!.port === two.port) return opened;
        await opened.end();
        return false;
      });
      let code: unknown;
      session.query('select pg_sleep(1000)').catch((cause: { code?: string }) => (code = cause.code));
      const { processID, secretKey } = session as unknown as { processID: number; secretKey: number };
      await eventually('the statement is cancelled', async () => {
        const socket = connect(sqlPort!, '127.0.0.1');
        socket.write(frame('', int32(requestCodes.cancel), int32(processID), int32(secretKey)));
        await once(socket.resume(), 'close');
        return code === '57014';
      });
      await session.end();
    });

    test('a failover after a crash loses no write, and the cluster becomes healthy', async () => {
      await patroni.until(one, 'synchronous');
      await patroni.crash(two);
      await patroni.until(one, 'primary');
      await keepsAllWrites(one);
      for (const writer of writers) await writer[Symbol.asyncDispose]();
      await convergedServers([one, ...others], 'docs');
      await cluster.healthy(longWait);
    });
  });
}
