import { execFileSync } from 'node:child_process';
import { expect, test } from '@jest/globals';
import { actions, advise, offered } from './actions.ts';

test('a shell reads the words of a command as they were given', () => {
  const table = `"my schema"."it's $HOME; \`date\` *\\"`;
  const { command } = actions.attach('docs', table);
  const printed = execFileSync('sh', ['-c', `pgquorum() { printf '%s\\n' "$@"; }; ${command}`]);
  expect(String(printed).split('\n')).toEqual(['attach', table, '--as', 'docs', '']);
});

test('advice has the actions that its text names, also through other advice', () => {
  const inner = advise`or run
    ${actions.declareLost('n2')}`;
  expect(advise`see ${actions.lag()} on ${'n1'}, ${inner}`).toEqual({
    next: 'see pgquorum replicas on n1, or run pgquorum nodes remove n2 --lost',
    actions: [actions.lag(), actions.declareLost('n2')],
  });
});

test('an action that destroys is never the first, and none is offered twice', () => {
  const lost = actions.declareLost('n2');
  const lag = actions.lag();
  expect(offered([lost, lag, actions.lag()])).toEqual([lag, lost]);
  expect(offered([lost])).toEqual([actions.status(), lost]);
});
