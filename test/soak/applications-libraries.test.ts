/**
 * The libraries of docs/guides/before-the-port.md, on three nodes that are 150 ms apart. Each step runs once on each
 * node, and always on another node than the step before it. Run this with `npm run soak:applications -- -t 'at run
 * time'`.
 */
import { join } from 'node:path';
import { expect, test } from '@jest/globals';
import { EmbeddingEndpoint, endpointKey } from '#testing/embedding-endpoint.ts';
import { tablesOf } from '../harness/checkers/cluster.ts';
import { asApp, migrationRole, schemasConverged } from '../schemas/application.ts';
import { libraries, steps } from './libraries.ts';
import { pgquorum, shell, startRegions } from './regions.ts';

const lastChangeSql = 'select node from pgquorum.schema_change order by number desc limit 1';
const hnswSql = `select from pg_indexes where indexdef ~ 'USING hnsw'`;

test.each(Object.entries(libraries))(
  '%s creates, alters and drops its tables at run time, on each node',
  async (_name, install) => {
    await using endpoint = await EmbeddingEndpoint.start();
    await using cluster = await startRegions({});
    const commandOf = await install(join(cluster.folder, 'project'));
    const settings = `export OPENAI_BASE_URL=${endpoint.url} OPENAI_API_KEY=${endpointKey}`;
    for (const [place, { url }] of cluster.nodes.entries())
      await cluster.asSuper(
        place,
        `grant create on database ${new URL(url).pathname.slice(1)} to ${migrationRole}`,
      );
    await pgquorum(cluster, 'schema-changes', 'on', 'public');
    for (const first of [1, 2, 0])
      for (const [at, step] of steps.entries()) {
        const place = (first + at) % cluster.nodes.length;
        await shell(cluster, place, `${settings}; ${commandOf(step)}`);
        expect(await cluster.query(place, lastChangeSql)).toEqual([{ node: cluster.nodes[place]!.name }]);
        // The comparison of the nodes needs a table that stays. Prisma begins only with an empty schema.
        await asApp(cluster, place, 'create table if not exists other (id int primary key)');
        await cluster.caughtUp();
        if (step === 'create') continue;
        await schemasConverged(cluster);
        for (const table of (await tablesOf(cluster)).values()) {
          const found = await cluster.everywhere(`select t::text from ${table} t order by 1`);
          expect(found).toEqual(found.map(() => found[0]));
        }
        expect((await cluster.query(place, hnswSql)).length > 0).toBe(step === 'alter');
      }
    await cluster.healthy();
  },
  3_600_000,
);
