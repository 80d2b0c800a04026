/** Waits for what the health of a gateway says, and follows its advice. */
import { expect } from '@jest/globals';
import { allOperations } from '#testing/operations.ts';
import type { Action } from '#core/platform/errors/actions.ts';
import type { Health, HealthProblem } from '#core/health/problems/problem.ts';
import { eventually, longWait } from '#testing/wait.ts';
import type { Answer, TestGateway } from '../support/gateway-fixture.ts';

type Asked = Pick<TestGateway, 'send'>;
type Fields = Partial<HealthProblem>;

/** A gateway keeps its status for 250 ms, so more frequent checks would see nothing new. */
const patiently = { ...longWait, everyMs: 300 };

export const healthOf = async (gateway: Asked): Promise<Health> =>
  (await gateway.send('GET', '/v1/cluster/health')).body as Health;

export const untilHealthy = (gateway: Asked): Promise<unknown> =>
  eventually(
    'the cluster is healthy',
    async () => {
      expect(await healthOf(gateway)).toMatchObject({ status: 'healthy', problems: [] });
      return true;
    },
    patiently,
  );

/** Whether changes move between all nodes that are up. Other problems, such as dead letters, may exist. */
export const isReplicating = ({ problems }: Health): boolean =>
  !problems.some(
    ({ code }) => code.startsWith('edge_') || code === 'node_silent' || code === 'no_writable_node',
  );

/** Returns the first problem that has these fields. */
export const untilProblem = (gateway: Asked, fields: Fields): Promise<HealthProblem> =>
  eventually(
    `health has a problem with ${JSON.stringify(fields)}`,
    async () => {
      const { problems } = await healthOf(gateway);
      expect(problems).toContainEqual(expect.objectContaining(fields));
      return problems.find((problem) =>
        Object.entries(fields).every(([name, value]) => problem[name as keyof HealthProblem] === value),
      );
    },
    patiently,
  );

export interface Advice extends HealthProblem {
  /** The part of `next` that matches, or its first group. Fails if `next` does not say this. */
  readonly says: (pattern: RegExp) => string;
  /**
   * Sends the API call of one action of the advice: the action whose command matches, or else the first action in
   * `next` that changes something. Fails if there is no such action, or if the call is refused.
   */
  readonly call: (command?: RegExp) => Promise<Answer>;
}

const operationOf = ({ operation }: Action) => allOperations.find(({ id }) => id === operation);

async function send(gateway: Asked, action: Action): Promise<Answer> {
  const { method, path, params, body } = operationOf(action)!;
  const input = action.input as Record<string, string>;
  const rest = Object.entries(input).filter(([name]) => !(name in (params?.shape ?? {})));
  const url = path.replaceAll(/\{(\w+)\}/g, (_, name: string) => encodeURIComponent(input[name]!));
  const answer = await (body === undefined
    ? gateway.send(method.toUpperCase(), `${url}?${new URLSearchParams(rest).toString()}`)
    : gateway.send(method.toUpperCase(), url, { body: Object.fromEntries(rest) }));
  if (answer.status >= 300) throw new Error(`${action.command} was refused: ${JSON.stringify(answer.body)}`);
  return answer;
}

/**
 * Waits for a problem, lets `follow` do what its `next` says, and waits until the problem has ended. Write the code as
 * the first field, in the call itself: test/health/problem-codes.test.ts looks for it there.
 */
export async function followAdvice(
  gateway: Asked,
  fields: Fields & Pick<HealthProblem, 'code'>,
  follow: (advice: Advice) => unknown,
): Promise<HealthProblem> {
  const problem = await untilProblem(gateway, fields);
  const says = (pattern: RegExp): string => {
    expect(problem.next).toMatch(pattern);
    const [whole, group] = pattern.exec(problem.next)!;
    return group ?? whole;
  };
  const call: Advice['call'] = (pattern) => {
    const placeOf = ({ command }: Action): number => problem.next.indexOf(command);
    const [action] =
      pattern === undefined
        ? problem.actions
            .filter(
              (candidate) => placeOf(candidate) >= 0 && (operationOf(candidate)?.method ?? 'get') !== 'get',
            )
            .toSorted((a, b) => placeOf(a) - placeOf(b))
        : problem.actions.filter(({ command }) => pattern.test(command));
    if (action === undefined) throw new Error(`no such action: ${JSON.stringify(problem)}`);
    return send(gateway, action);
  };
  expect(problem.next).not.toContain('/v1/');
  expect(problem.actions[0]).toMatchObject({ destroys: false });
  await follow({ ...problem, says, call });
  // Ignore the cause and the texts: if the problem remains with another cause, it has not ended.
  const { cause: _cause, what: _what, why: _why, next: _next, since: _since, ...about } = fields;
  await eventually(
    `${problem.code} ends after: ${problem.next}`,
    async () => {
      expect((await healthOf(gateway)).problems).not.toContainEqual(expect.objectContaining(about));
      return true;
    },
    patiently,
  );
  return problem;
}
