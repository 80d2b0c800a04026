/**
 * Shortens a failing history. It removes smaller and smaller ranges of steps, then single writes in transactions, as
 * long as the history still fails.
 */
import type { History, Step } from './history.ts';

/** A violation is `<rule>: <what happened>`. A shorter history must break the same rule. */
export const ruleOf = (violation: string): string => violation.split(':')[0]!;

export function fewerSteps<S>(steps: readonly S[], fails: (steps: readonly S[]) => boolean): readonly S[] {
  let best = steps;
  for (let size = Math.ceil(best.length / 2); size >= 1; size = size === 1 ? 0 : Math.ceil(size / 2)) {
    for (let again = true; again;) {
      again = false;
      for (let at = 0; at < best.length;) {
        const shorter = best.toSpliced(at, size);
        if (fails(shorter)) {
          best = shorter;
          again = true;
        } else at += size;
      }
    }
  }
  return best;
}

export function shrink(history: History, fails: (history: History) => boolean): History {
  let best = { ...history, steps: fewerSteps(history.steps, (steps) => fails({ ...history, steps })) };
  for (let at = 0; at < best.steps.length; at += 1) {
    for (const simpler of simplerSteps(best.steps[at]!)) {
      const changed = { ...best, steps: best.steps.with(at, simpler) };
      if (fails(changed)) best = changed;
    }
  }
  return best;
}

function simplerSteps(step: Step): Step[] {
  switch (step.kind) {
    case 'write':
      return [
        ...step.writes.map((write) => ({ ...step, writes: [write] })),
        { ...step, writes: step.writes.map((write) => ({ ...write, request: null })) },
        { ...step, writes: step.writes.map((write) => ({ ...write, deleted: false })) },
      ];
    case 'capture':
      return [{ ...step, reread: 0 }];
    case 'crash':
      return [
        { ...step, part: 0 },
        { ...step, back: 0 },
      ];
    case 'purge':
      return [
        { ...step, key: null },
        { ...step, deletes: 0 },
        { ...step, synced: false },
      ];
    case 'time':
      return [{ ...step, skewMs: null }];
    default:
      return [];
  }
}
