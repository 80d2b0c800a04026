/**
 * Plays scenario files: the same commands must give the same messages, entries, states and membership as in etcd's Raft
 * library. Log lines are not compared.
 *
 *   RAFT_SCENARIOS=<folder>   plays all files below this folder too. etcd's repository has some in folders that are
 *                             called `testdata`
 */
import { describe, expect, test } from '@jest/globals';
import { readdirSync, readFileSync } from 'node:fs';
import { basename, join, relative } from 'node:path';
import { calculateMajority, MembershipCalculation } from './scenarios/calculation.testing.ts';
import { Interaction, usesAsynchronousWrites } from './scenarios/interaction.testing.ts';
import { comparable, parseScenario, type Command } from './scenarios/scenario-file.testing.ts';

const own = join(import.meta.dirname, 'scenarios');
const folder = process.env['RAFT_SCENARIOS'] || undefined;

const filesIn = (root: string, extension = ''): string[] =>
  readdirSync(root, { recursive: true, withFileTypes: true })
    .filter((entry) => entry.isFile() && !entry.name.startsWith('.') && entry.name.endsWith(extension))
    .map((entry) => join(entry.parentPath, entry.name))
    .toSorted();

/** The first command says what a file is about. */
function runnerFor([first]: readonly Command[]): (command: Command) => string {
  if (/^(committed|vote)$/.test(first?.name ?? '')) return calculateMajority;
  const calculation = new MembershipCalculation();
  if (/^(simple|enter-joint|leave-joint)$/.test(first?.name ?? ''))
    return (command) => calculation.run(command);
  const interaction = new Interaction();
  return (command) => interaction.run(command);
}

function play(path: string): void {
  const commands = parseScenario(readFileSync(path, 'utf8'));
  expect(commands.length).toBeGreaterThan(0);
  const run = runnerFor(commands);
  for (const command of commands) {
    const { line, name, expected } = command;
    const where = `${path}:${line} ${name}`;
    expect(`${where}\n${comparable(run(command))}`).toBe(`${where}\n${comparable(expected)}`);
  }
}

describe('scenarios of this repository', () => {
  for (const path of filesIn(own, '.txt')) test(basename(path), () => play(path));
});

describe('scenarios of etcd', () => {
  if (folder === undefined) test.skip('the files of RAFT_SCENARIOS, which is not set', () => {});
  for (const path of folder === undefined ? [] : filesIn(folder)) {
    const name = relative(folder!, path);
    const isBuilt = !usesAsynchronousWrites(parseScenario(readFileSync(path, 'utf8')));
    if (isBuilt) test(name, () => play(path));
    else test.skip(`${name}: asynchronous storage writes are not available`, () => {});
  }
});
