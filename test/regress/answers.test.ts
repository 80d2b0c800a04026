import { expect, test } from '@jest/globals';
import { answerOf, classOf, flawsOf, type Answer, type Class, type Message } from './answers.ts';
import { shareOf } from './results.ts';

const rows = (text: string, ...notices: Message[]): Answer => ({ rows: text, notices });
const message = (code: string, more: Partial<Message> = {}): Message => ({
  severity: 'ERROR',
  code,
  text: 'no',
  routine: 'ExecInsert',
  ...more,
});
const failing = (code: string, more?: Partial<Message>): Answer => ({
  ...rows(''),
  error: message(code, more),
});
const inOurs = { context: 'PL/pgSQL function pgquorum.follow() line 3 at RAISE' };
const raised = { ...inOurs, routine: 'exec_stmt_raise' };

test('the messages of psql are read with their fields, and the first error counts', () => {
  const printed = `psql:step:1: WARNING:  01000: careful
LOCATION:  exec_stmt_raise, pl_exec.c:1
psql:step:2: ERROR:  PQ065: refused
HINT:  Do this.
CONTEXT:  one
two
LOCATION:  exec_stmt_raise, pl_exec.c:1
psql:step:3: error: invalid command \\.
`;
  expect(answerOf('', printed)).toMatchObject({
    notices: [{ severity: 'WARNING', text: 'careful' }],
    error: {
      code: 'PQ065',
      text: 'refused',
      hint: 'Do this.',
      context: 'one\ntwo',
      routine: 'exec_stmt_raise',
    },
  });
});

interface Case {
  readonly port: Answer;
  readonly text?: string;
  readonly plain?: Answer;
  readonly refusing?: Answer;
  readonly stepping?: Answer;
}

test.each<[Class, string, Case]>([
  ['equal', 'rows in another order', { port: rows('2\n1'), plain: rows('1\n2') }],
  ['equal', 'a warning of ours', { port: rows('1', message('01000', raised)) }],
  ['other notices', 'a notice of Postgres', { port: rows('1', message('00000')) }],
  ['other rows', 'a row too many', { port: rows('1\n1') }],
  ['fails on both', 'the same error', { port: failing('23505'), plain: failing('23505') }],
  ['needs rights', 'a missing right', { port: failing('42501'), plain: failing('42501') }],
  ['no error', 'a success only through the port', { port: rows('1'), plain: failing('23505') }],
  ['refused', 'an error that we raise', { port: failing('42501', raised) }],
  ['refused', 'an error of the gateway', { port: failing('0A000', { routine: undefined }) }],
  ['internal error', 'an error in our SQL', { port: failing('42P01', inOurs) }],
  ['another error', 'an error of Postgres', { port: failing('42P01') }],
  ['another error', 'a plan that fails', { port: failing('42P01'), text: 'explain select 1' }],
  ['follows a refusal', 'an error after one', { port: failing('42P01'), refusing: failing('42P01') }],
  [
    'follows a refusal',
    'a refusal and the step',
    { port: rows('21'), refusing: rows('2'), stepping: rows('21') },
  ],
  ['sequence step', 'the step alone', { port: rows('21'), stepping: rows('21') }],
  ['varies', 'a random number', { port: rows('2'), refusing: rows('3'), stepping: rows('4') }],
  ['plan', 'another plan', { port: rows('2'), text: 'EXPLAIN select 1' }],
  ['locks', 'a further lock', { port: rows('2'), text: 'select count(*) from pg_locks' }],
  ['catalog', 'a further trigger', { port: rows('2'), text: 'select count(*) from pg_trigger' }],
])(
  'the class is "%s" for %s',
  async (expected, _, { port, text = 'select', plain = rows('1'), ...replays }) => {
    const { refusing = plain, stepping = refusing } = replays;
    const answers = { port, plain, refusing: async () => refusing, stepping: async () => stepping };
    expect(await classOf({ line: 1, kind: 'statement', text }, answers)).toBe(expected);
  },
);

test('a refusal needs a hint and a short context', () => {
  expect(flawsOf(message('PQ065', { hint: 'Do this.', ...inOurs }))).toEqual([]);
  expect(flawsOf(message('PQ065', { context: 'a\nb\nc\npgquorum.d()' }))).toEqual([
    'no hint',
    'long context',
  ]);
  expect(flawsOf(message('PQ065', { context: 'pgquorum.a()\nb\nc\nd' }))).toEqual(['no hint']);
});

test('the share counts what follows a refusal as unequal, and leaves out plans and common failures', () => {
  const counts = { equal: 2, 'follows a refusal': 1, plan: 5, 'fails on both': 7 };
  expect(shareOf([{ counts, faults: [], differences: [], times: {} }])).toBe('2 of 3 (66.6 %)');
});
