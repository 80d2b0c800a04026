/** The rule that polls and retries are written with `until` and `retry` of platform/loops.ts. */
import { parseSync } from '@swc/core';
import type { Rule } from './rules.ts';

type Node = { readonly type?: string } & Readonly<Record<string, unknown>>;

/** The product, without the packages that run in the programs of users, and without the console. */
const where = /^(libs\/(core|features|host|local-cluster)|apps\/(?!console))[^.]*(\.(?!test)\w+)?\.ts$/;

/** Files with a loop that looks like a poll or a retry, each with the reason why it is allowed. */
const exceptions: Readonly<Record<string, string>> = {
  'platform/loops.ts': 'has `until` and `retry`',
  'leases/reader.ts': 'runs on the timers of the port of leases, which the simulation replaces',
  'leases/store.ts': 'runs on the timers of the port of leases, which the simulation replaces',
  'leases/session.ts': 'runs on the timers of the port of leases, which the simulation replaces',
  'two-phase/decide.ts': 'fails over between nodes',
  'replication/apply/parking/apply-in-parts.pg.ts': 'reacts to each kind of failure in another way',
  'replication/apply/transaction/transaction.pg.ts': 'reacts to each kind of failure in another way',
  'platform/bandwidth/backpressure.ts': 'waits for a time that is known',
  'libs/local-cluster/fault-proxy.ts': 'waits for a time that is known',
  'libs/features/change-streams/streams/channel.ts': 'waits for an event, with a limit',
  'libs/features/change-streams/consumer/member.kafka.ts': 'runs in the programs of users',
  'libs/features/import-export/imports/import.ts': 'reports progress',
};

const isLoop = ({ type }: Node): boolean => /^(For|While|DoWhile)Statement$/.test(type ?? '');
const isFunction = ({ type }: Node): boolean => /Function|Method/.test(type ?? '');

/** Returns a syntax node and all its descendants, without the subtrees for which `skips` is true. */
function nodesOf(value: unknown, skips: (node: Node) => boolean = () => false): Node[] {
  if (typeof value !== 'object' || value === null || skips(value as Node)) return [];
  return [value as Node, ...Object.values(value).flatMap((child) => nodesOf(child, skips))];
}

const pauses = ({ type, callee }: Node): boolean =>
  type === 'CallExpression' &&
  /^(sleep|delay|pause|pauseOn|pauseTogether)$/.test(String((callee as Node)['value']));

/** `try { return await … } catch`: in a loop, this repeats work that has failed. */
function triesToReturn({ type, block, handler }: Node): boolean {
  if (type !== 'TryStatement' || !handler) return false;
  const [first] = (block as { stmts: Node[] }).stmts;
  return first?.type === 'ReturnStatement' && (first['argument'] as Node | null)?.type === 'AwaitExpression';
}

/** A loop that ends only when a signal aborts is a service. It may pause between its rounds. */
function isService(loop: Node): boolean {
  const condition = nodesOf(loop['test']);
  return (
    condition.some(({ value }) => value === 'aborted') && !condition.some(({ operator }) => operator === '&&')
  );
}

export const loopRules: readonly Rule[] = [
  {
    name: 'a loop that pauses between its attempts is `until` or `retry` of platform/loops.ts',
    finds: pauses,
    hint: /\b(sleep|delay|pause\w*)\(/,
    text: 'while (!signal.aborted && !(await isDone())) await sleep(10);',
  },
  {
    name: 'a loop that repeats work after an error is `retry` of platform/loops.ts',
    finds: triesToReturn,
    hint: /try \{\s+return await/,
    text: 'async function f() { for (;;) try { return await work(); } catch {} }',
  },
].map(({ name, finds, hint, text: broken }) => ({
  name,
  check: ({ path, text }) => {
    if (!where.test(path) || path.replace('libs/core/src/', '') in exceptions || !hint.test(text)) return [];
    return nodesOf(parseSync(text, { syntax: 'typescript', decorators: true, target: 'esnext' }))
      .filter((node) => isLoop(node) && !isService(node) && nodesOf(node, isFunction).some(finds))
      .map(({ span }) => {
        const before = Buffer.from(text).toString('utf8', 0, (span as { start: number }).start);
        return `${path}:${before.split('\n').length}: ${name}`;
      });
  },
  broken: { path: 'libs/core/src/quorum/x.pg.ts', text: broken },
}));
