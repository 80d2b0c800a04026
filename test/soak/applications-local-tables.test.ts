/**
 * Applications that have a table without a key. Each installs through the port, is repaired as
 * health says, and starts again after a failover: `npm run soak:applications -- -t 'after a failover'`.
 */
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { expect, test } from '@jest/globals';
import type { Cluster } from '../harness/cluster.ts';
import { asApp, migrationRole } from '../schemas/application.ts';
import {
  appPortUrl,
  failOver,
  repairAsTold,
  startPortApplication,
  throughPort,
} from '../schemas/port-application.ts';
import { installed } from './applications.ts';

const testMs = 3_600_000;
/** The drivers of Go and Java refuse the single iteration that other tests use. */
const start = (): Promise<Cluster> =>
  startPortApplication({ servers: { settings: { scram_iterations: '4096' } } });

test(
  'Miniflux starts again after a failover',
  async () => {
    const folder = await installed('miniflux-2.3.6', 'GOBIN=$PWD go install miniflux.app/v2@v2.3.6');
    await using cluster = await start();
    const miniflux = `DATABASE_URL="$DATABASE_URL?sslmode=disable" ${folder}/miniflux.app`;
    // Without RUN_MIGRATIONS, Miniflux exits unless schema_version has its version.
    const serve = (settings: string) =>
      throughPort(
        cluster,
        `${settings} LISTEN_ADDR=$PWD/miniflux.sock ${miniflux} & trap "kill $!; wait" EXIT
        curl --fail --silent --retry 60 --retry-delay 1 --retry-all-errors --unix-socket miniflux.sock \\
          --user ada:lovelace http://localhost/v1/me`,
      );
    await throughPort(cluster, `${miniflux} -migrate`);
    await serve('CREATE_ADMIN=1 ADMIN_USERNAME=ada ADMIN_PASSWORD=lovelace');
    await repairAsTold(cluster, 'public.schema_version');
    await failOver(cluster);
    expect((await serve('')).stdout).toContain('"username":"ada"');
  },
  testMs,
);

test(
  'pgbench with all its accounts goes on after a failover',
  async () => {
    await using cluster = await start();
    const pgbench = (options: string) => throughPort(cluster, `pgbench ${options} "$DATABASE_URL"`);
    await pgbench('--initialize');
    await pgbench('--transactions 10');
    await repairAsTold(cluster, 'public.pgbench_history');
    const next = await failOver(cluster);
    await pgbench('--no-vacuum --transactions 10');
    const sql = `select count(*)::int, sum(delta) = (select sum(abalance) from pgbench_accounts) as "isEqual"
      from pgbench_history`;
    expect(await asApp(cluster, next, sql)).toEqual([{ count: 20, isEqual: true }]);
  },
  testMs,
);

const liquibaseArtifacts = [
  'org.liquibase:liquibase-core:4.33.0',
  'org.postgresql:postgresql:42.7.15',
  'info.picocli:picocli:4.7.7',
  'com.opencsv:opencsv:5.11.2',
  'commons-io:commons-io:2.19.0',
  'javax.xml.bind:jaxb-api:2.3.1',
  'org.apache.commons:commons-collections4:4.5.0',
  'org.apache.commons:commons-lang3:3.17.0',
  'org.apache.commons:commons-text:1.13.1',
  'org.yaml:snakeyaml:2.4',
];

const changeSets = [
  `create table account (id serial primary key, name text); insert into account (name) values ('ada');`,
  `alter table account add email text; insert into account (name) values ('bob');`,
];

test(
  'Liquibase repeats no change after a failover, and records the next one',
  async () => {
    const folder = await installed(
      'liquibase-4.33.0',
      liquibaseArtifacts
        .map((name) => `mvn -q dependency:copy -Dartifact=${name} -DoutputDirectory=.`)
        .join('\n'),
    );
    await using cluster = await start();
    const update = (count: number) => {
      const changes = changeSets.slice(0, count).map((sql, at) => `--changeset test:${at}\n${sql}`);
      writeFileSync(
        join(cluster.folder, 'changes.sql'),
        ['--liquibase formatted sql', ...changes].join('\n'),
      );
      const { host, pathname } = new URL(appPortUrl(cluster));
      return throughPort(
        cluster,
        `java -XX:TieredStopAtLevel=1 -cp '${folder}/*' liquibase.integration.commandline.LiquibaseCommandLine \\
          --analytics-enabled=false update --changelog-file=changes.sql --url=jdbc:postgresql://${host}${pathname} \\
          --username=${migrationRole} --password=${migrationRole}`,
      );
    };
    await update(1);
    await repairAsTold(cluster, 'public.databasechangelog');
    const next = await failOver(cluster);
    await update(1);
    // The schema node must be up for the next change.
    await cluster.servers[0]!.start();
    cluster.places = [0, 1, 2];
    await cluster.caughtUp();
    await update(2);
    const countsSql = `select (select count(*)::int from account) as accounts,
      (select count(*)::int from databasechangelog) as changes`;
    expect(await asApp(cluster, next, countsSql)).toEqual([{ accounts: 2, changes: 2 }]);
  },
  testMs,
);
