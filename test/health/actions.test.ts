/** Advice must not name a command or a call that does not exist. */
import { execFileSync } from 'node:child_process';
import { expect, test } from '@jest/globals';
import { allOperations } from '#testing/operations.ts';
import { parseInput } from '#api/input.ts';
import { actions } from '#core/platform/errors/actions.ts';
import { errorCodes } from '#core/platform/errors/codes.ts';
import { catalog } from '../../apps/cli/src/catalog.ts';
import { parse } from '../../apps/cli/src/program.ts';

const names: Partial<Record<string, string[]>> = {
  attach: ['docs', `"my schema"."it's"`],
  replicateTable: ['my schema', `"my schema"."it's"`],
  replicateAllRows: ['public', 'public.log'],
  replicateRowsOf: ['public', 'public.log', 'n2'],
  job: ['0b0e4c6e-8d0a-4a53-9a0c-5f0d2f6f6a11'],
  resolveTransaction: ['01936f4e-8d0a-7a53-9a0c-5f0d2f6f6a11'],
  replay: ['n2.17'],
  clash: ['0123456789abcdef'],
  keepRow: ['0123456789abcdef', '-7'],
  mergeRows: ['0123456789abcdef', '["a","b c"]'],
};
const all = Object.entries(actions).map(
  ([name, make]: [string, (...given: string[]) => ReturnType<typeof actions.lag>]) => ({
    name,
    ...make(...(names[name] ?? ['docs', 'n2'])),
  }),
);

function parsed(line: string) {
  const words = execFileSync('sh', ['-c', `pgquorum() { printf '%s\\n' "$@"; }; ${line}`], {
    encoding: 'utf8',
  });
  const parsed = parse(catalog, words.trimEnd().split('\n'));
  if (parsed.kind !== 'call') throw new Error(`${line} only prints its help`);
  return parsed;
}

test.each(all)('the command line accepts $command', ({ command, input = {} }) => {
  const { given } = parsed(command);
  // The command line takes the schema from the name of the table.
  const { schemas: _, ...stated } = input;
  const values = Object.values(stated).flatMap((value) =>
    typeof value === 'object' ? Object.values(value!) : value,
  );
  expect(Object.values(given).flat()).toEqual(expect.arrayContaining(values));
});

test.each(all.filter(({ operation }) => operation))('$operation accepts the input of $name', (action) => {
  const operation = allOperations.find(({ id }) => id === action.operation)!;
  expect(parseInput(operation, action.input!)).toMatchObject(action.input!);
  expect(operation.params?.safeParse(action.input).error).toBeUndefined();
});

test('the command line accepts the commands in the hints of errors', () => {
  const text = Object.values(errorCodes)
    .map(({ hint }) => hint)
    .join('\n');
  const lines = [...text.matchAll(/`(pgquorum [^`]+)`/g)].map(([, line]) =>
    line!.replaceAll(/<\w+>/g, 'docs'),
  );
  expect(lines.length).toBeGreaterThan(10);
  for (const line of lines) parsed(line);
});
