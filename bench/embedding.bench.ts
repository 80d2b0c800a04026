/**
 * How near does an import of texts come to the rate of its endpoint? The baseline calls the endpoint with the same
 * texts, in calls of the same size and number, and stores nothing. The import is that of the client, into three nodes
 * at the default settings. `remote` stands for a service: it answers after 200 ms, and takes no processor time here.
 * `local` is the local model, which shares the cores with the cluster.
 *
 *     npx node dist/bench/embedding.bench.js
 */
import { spawn } from 'node:child_process';
import { setTimeout as sleep } from 'node:timers/promises';
import { callEndpoint } from '#core/data/embedding/call.ts';
import { initCluster } from '#core/membership/startup/initialize.pg.ts';
import type { EmbedderEndpoint } from '#core/platform/config/settings.ts';
import { prepareLocalModel } from '#embedded/local-model.ts';
import { EmbeddingEndpoint, endpointKey } from '#testing/embedding-endpoint.ts';
import { realEmbeddings } from '#testing/real-embeddings.ts';
import { eventually } from '#testing/wait.ts';
import { PgquorumClient } from '../libs/client/index.ts';
import { Replicator } from '../apps/library/src/replicator.ts';
import { chosen, finish, median, rate, rounds, say, show, size, title, whole } from './setup/figures.ts';
import { GatewayProcess } from './setup/gateway.ts';
import { addresses, clusterName, startBenchServers } from './setup/servers.ts';

const rowsOf = { remote: size('ROWS', 8000), local: size('LOCAL_ROWS', 2000) };

async function callAlone(endpoint: EmbedderEndpoint, texts: readonly string[]): Promise<void> {
  const left = [...texts];
  const { signal } = new AbortController();
  const caller = async (): Promise<void> => {
    while (left.length > 0) {
      const outcome = await callEndpoint(
        endpoint,
        { model: endpoint.model! },
        left.splice(0, endpoint.batchSize),
        signal,
      );
      if (outcome.kind !== 'ok') throw new Error(outcome.why);
    }
  };
  await Promise.all(Array.from({ length: endpoint.concurrency }, caller));
}

async function importAll(client: PgquorumClient, texts: readonly string[]): Promise<void> {
  const items = texts.map((text, at) => ({ id: at, metadata: { text } }));
  for await (const { done, written } of client.vectors.import('docs', items))
    if (done && written !== texts.length) throw new Error(`only ${written} rows were written`);
}

async function rateOf(texts: readonly string[], work: () => Promise<void>): Promise<number> {
  const began = performance.now();
  await work();
  return rate(texts.length, performance.now() - began);
}

const real = await realEmbeddings();
if (real.kind === 'unavailable') throw new Error(real.reason);
title('an import of real paragraphs, with embeddings of 384 dimensions');
await using service = await EmbeddingEndpoint.start();
service.before = () => sleep(200);
const model = await prepareLocalModel({ print: say });
using _model = spawn(process.execPath, [model.entry, ...model.args], { stdio: 'inherit' });
await eventually('the model is loaded', () => fetch(model.endpoint.url));
const remote = {
  name: 'remote',
  url: service.url,
  key: endpointKey,
  model: 'remote-384',
  batchSize: 32,
  concurrency: 4,
};
const endpoints = { remote, local: model.endpoint };

await using servers = await startBenchServers(3);
const nodes = addresses(servers.nodes);
await initCluster({ nodes, cluster: clusterName, log: 'wal' });
await using gateway = await GatewayProcess.start(servers, {
  PGQUORUM_LOG_LEVEL: 'silent',
  PGQUORUM_EMBEDDERS: JSON.stringify(Object.values(endpoints)),
});
const replicator = new Replicator({ cluster: clusterName, nodes });
await replicator.start();
const client = new PgquorumClient({ url: `http://127.0.0.1:${gateway.port}` });
for (const name of chosen(['remote', 'local'] as const)) {
  const texts = real.texts.slice(0, rowsOf[name]).map(({ text }) => text);
  const [alone, imported]: [number[], number[]] = [[], []];
  for (let round = 1; round <= rounds; round += 1) {
    await client.collections.put('docs', { embedder: { endpoint: name, field: 'text' } });
    alone.push(await rateOf(texts, () => callAlone(endpoints[name], texts)));
    imported.push(await rateOf(texts, () => importAll(client, texts)));
    say(`  round ${round}, ${name}: ${whole(alone.at(-1)!)}/s alone, ${whole(imported.at(-1)!)}/s imported`);
    await client.collections.drop('docs');
  }
  const ratio = median(imported) / median(alone);
  show({
    name: `import, ${name}`,
    value: `${whole(median(imported))}/s`,
    ratio,
    against: 'the endpoint alone',
    goal: { text: 'at least 0.9', met: ratio >= 0.9 },
  });
}
await replicator.stop();
finish();
