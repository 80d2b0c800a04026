/** One entry in the list of features is enough: nothing else in the product knows the feature in sample/. */
import { afterAll, beforeAll, describe, expect, jest, test } from '@jest/globals';
import { loadSettings, settingsTableWith } from '#core/platform/config/settings.ts';
import { features as ofProduct } from '#features/index.ts';
import { Cli } from '#host/cli/cli.ts';
import { eventually } from '#testing/wait.ts';
import { catalogWith } from '../../apps/cli/src/catalog.ts';
import { parse, type Call } from '../../apps/cli/src/program.ts';
import type { StartedJob } from '../../libs/client/index.ts';
import { startCluster, type Cluster } from '../harness/cluster.ts';
import { metricIn, metricsAt, metricsPortIn } from '../support/metric-lines.ts';
import { sample } from './sample/feature.ts';

const features = [...ofProduct, sample];
const env = { PGQUORUM_SAMPLE_INTERVAL_MS: '200' };

test('the setting is read and checked, and is unknown without the entry', () => {
  const table = settingsTableWith(features);
  expect(loadSettings(table, env).sampleIntervalMs).toBe(200);
  expect(() => loadSettings(table, { PGQUORUM_SAMPLE_INTERVAL_MS: '1' })).toThrow('SAMPLE_INTERVAL_MS');
  expect(() => loadSettings(settingsTableWith(ofProduct), env)).toThrow('unknown setting');
});

test('the help lists the command, which is unknown without the entry', () => {
  expect(parse(catalogWith(features), ['--help'])).toMatchObject({
    text: expect.stringContaining('large-objects'),
  });
  expect(() => parse(catalogWith(ofProduct), ['large-objects'])).toThrow('large-objects');
});

describe('in a cluster', () => {
  let cluster: Cluster;
  let first: string;
  let second: string;
  beforeAll(async () => {
    cluster = await startCluster({ count: 2, features, env, replicatorEnv: { PGQUORUM_METRICS_PORT: '0' } });
    [first, second] = cluster.nodes.map(({ name }) => name) as [string, string];
  });
  afterAll(() => cluster?.[Symbol.asyncDispose]());

  /** Gives the second node a large object. The superuser owns it, so the core's own health check ignores it. */
  async function largeObject(): Promise<AsyncDisposable> {
    const [made] = await cluster.asSuper<{ id: number }>(1, 'select lo_create(0) as id');
    return {
      [Symbol.asyncDispose]: async () => void (await cluster.asSuper(1, `select lo_unlink(${made!.id})`)),
    };
  }

  test('the operation starts the job, the replicator runs it, and the command shows its result', async () => {
    await using _ = await largeObject();
    const { url } = cluster.gateways[0]!;
    const counts = { [first]: 0, [second]: 1 };

    const response = await fetch(`${url}/v1/large-objects/count`, { method: 'POST' });
    expect(response.status).toBe(202);
    const { job } = (await response.json()) as StartedJob;
    expect(await cluster.finished(job.id)).toMatchObject({ state: 'done', result: counts });

    const { command, given } = parse(catalogWith(features), ['large-objects', '--url', url]) as Call;
    const cli = new Cli(given, new AbortController().signal, () =>
      loadSettings(settingsTableWith(features), {}),
    );
    const print = jest.spyOn(cli, 'print').mockReturnValue();
    await command.run!(given as never, cli);
    expect(print.mock.calls).toEqual([[counts, `${first}: 0\n${second}: 1`]]);
  });

  // By default the loop runs once an hour. So it sees the change only if it has got the setting.
  test('the loop runs for each node, as often as the setting says', async () => {
    const shows = (node: string, count: number) =>
      eventually(`the metrics show ${count} large objects on ${node}`, async () => {
        const metrics = await metricsAt(metricsPortIn(cluster.log));
        return metricIn(metrics, 'pgquorum_large_objects', { node }) === count;
      });
    await shows(first, 0);
    await shows(second, 0);
    await using _ = await largeObject();
    await shows(second, 1);
  });

  test('health reports the finding while its cause lasts', async () => {
    await cluster.healthy();
    {
      await using _ = await largeObject();
      const what = `node ${second} has large objects, which no other node has`;
      await eventually('health reports the large object', async () => {
        const { problems } = await cluster.client().cluster.health();
        expect(problems).toMatchObject([{ code: 'large_objects', node: second, what }]);
        return true;
      });
    }
    await cluster.healthy();
  });
});
