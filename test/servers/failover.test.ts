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
  }));
