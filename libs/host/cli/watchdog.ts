/**
 * Main file of the process that ends a guarded command (guarded-command.ts). It is a process of its own, so that it
 * also works while `pgquorum` is frozen, and after it was killed.
 *
 * Its arguments are the pid of the command's first process, the command's run id, and a deadline. Each line of its
 * input is a new deadline. At the deadline, the command gets SIGTERM, and a little later SIGKILL. When the input
 * closes, the command gets SIGKILL at once. If the deadline has passed, the watchdog prints a line before it sends the
 * first signal.
 */
import { writeSync } from 'node:fs';
import { createInterface } from 'node:readline';
import { killAll, terminateAll } from './command-processes.ts';
import { machineMs } from './guarded-command.ts';

/** The time between SIGTERM and SIGKILL. It is short, because the next holder of a lease may already be working. */
const graceMs = 2000;

const [leader, runId, first] = process.argv.slice(2);
const command = { leader: Number(leader), runId: runId! };
let deadlineMs = 0;
let timer: NodeJS.Timeout | undefined;
let isEnding = false;

function setDeadline(line: string): void {
  if (isEnding) return;
  deadlineMs = Number(line);
  clearTimeout(timer);
  // If this process was paused, a newer deadline may wait in the input. `setImmediate` lets it be read before `check`.
  timer = setTimeout(() => setImmediate(check), Math.max(0, deadlineMs - machineMs()));
}

function check(): void {
  if (isEnding) return;
  if (machineMs() < deadlineMs) return setDeadline(String(deadlineMs));
  isEnding = true;
  timer = setTimeout(killAll, graceMs, command);
  try {
    writeSync(1, 'expired\n');
  } catch {
    // `pgquorum` has ended and cannot read this line. The input will close next.
  }
  terminateAll(command);
}

createInterface({ input: process.stdin })
  .on('line', setDeadline)
  .on('close', () => {
    isEnding = true;
    clearTimeout(timer);
    killAll(command);
  });
setDeadline(first!);
