/**
 * Plays scenario files: the same commands must give the same messages, entries, states and membership as in etcd's Raft
 * library. Log lines are not compared. Go downloads etcd's own files with its module, and keeps them in its cache.
 */
import { describe, expect, test } from '@jest/globals';
import { spawnSync } from 'node:child_process';
import { readdirSync, readFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { basename, join, relative } from 'node:path';
import { calculateMajority, MembershipCalculation } from './scenarios/calculation.testing.ts';
import { Interaction, usesAsynchronousWrites } from './scenarios/interaction.testing.ts';
import { comparable, parseScenario, type Command } from './scenarios/scenario-file.testing.ts';

const own = join(import.meta.dirname, 'scenarios');
const etcd = { module: 'go.etcd.io/raft/v3@v3.7.0', sum: 'h1:BGzlwx07bLv8PW6OU5HObuz1y4hlPZUXA07pM1mPUh4=' };

/** Returns the folder of the module, or undefined if Go is not installed. */
function downloadEtcd(): string | undefined {
  const go = spawnSync('go', ['mod', 'download', '-json', etcd.module], { cwd: tmpdir(), encoding: 'utf8' });
  if (go.error !== undefined) return undefined;
  if (go.status !== 0) throw new Error(`Go cannot download ${etcd.module}: ${go.stdout}${go.stderr}`);
  const found = JSON.parse(go.stdout) as { Dir: string; Sum: string };
  expect(found.Sum).toBe(etcd.sum);
  return found.Dir;
}

const filesIn = (root: string): string[] =>
  readdirSync(root, { recursive: true, withFileTypes: true })
    .filter((entry) => entry.isFile() && entry.name.endsWith('.txt'))
    .map((entry) => join(entry.parentPath, entry.name))
    .toSorted();

/** Chooses the runner for a scenario file by the first command of the file. */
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
  for (const path of filesIn(own)) test(basename(path), () => play(path));
});

describe('scenarios of etcd', () => {
  const folder = downloadEtcd();
  if (folder === undefined) test.skip('they need Go, which is not installed', () => {});
  for (const path of folder === undefined ? [] : filesIn(folder)) {
    const name = relative(folder!, path);
    const isBuilt = !usesAsynchronousWrites(parseScenario(readFileSync(path, 'utf8')));
    if (isBuilt) test(name, () => play(path));
    else test.skip(`${name}: asynchronous storage writes are not available`, () => {});
  }
});
