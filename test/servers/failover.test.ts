import { expect, test } from '@jest/globals';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import {
  configure,
  copiesOf,
  failOverWithBacklog,
  onPrimary,
  onStandby,
  standbyOf,
  startStandby,
  untilMirrored,
  withStage,
} from './stage.ts';

test('a promoted standby with failover slots continues where its primary was, and nothing is copied', () =>
  withStage({ spare: 1, children: 'replicators' }, async (stage) => {
    await startStandby(stage);
    await configure(standbyOf(stage), onStandby);
    await configure(stage.first, onPrimary);
    await untilMirrored(stage);
    await failOverWithBacklog(stage);
    await eventually(
      'the node counts for reads again',
      async () =>
        (await query(stage.first, 'select from pgquorum.source where awaited is not null')).length === 0,
    );
    expect(await copiesOf(stage)).toEqual([]);
    await using gateway = await stage.cluster.startGateway();
    await eventually('the metrics show the failover, and no resync', async () => {
      const metrics = (await gateway.send('GET', '/metrics')).body as string;
      expect(metrics.match(/(?<=^pgquorum_incident\{)node="\w+",cause="\w+"/gm)).toEqual([
        'node="n1",cause="promoted"',
      ]);
      return true;
    });
  }));
