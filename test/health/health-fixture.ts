/** Waits for what the health of a gateway says, and follows its advice. */
import { expect } from '@jest/globals';
import type { Health, HealthProblem } from '#core/health/problems/problem.ts';
import { eventually } from '#testing/wait.ts';
import type { Answer, TestGateway } from '../support/gateway-fixture.ts';

type Asked = Pick<TestGateway, 'send'>;
type Fields = Partial<HealthProblem>;

export const healthOf = async (gateway: Asked): Promise<Health> =>
  (await gateway.send('GET', '/v1/cluster/health')).body as Health;

export const untilHealthy = (gateway: Asked): Promise<unknown> =>
  eventually('the cluster is healthy', async () => {
    expect(await healthOf(gateway)).toMatchObject({ status: 'healthy', problems: [] });
    return true;
  });

/** Whether changes move between all nodes that are up. Other problems, such as dead letters, may exist. */
export const isReplicating = ({ problems }: Health): boolean =>
  !problems.some(
    ({ code }) => code.startsWith('edge_') || code === 'node_silent' || code === 'no_writable_node',
  );

/** Returns the first problem that has these fields. */
export const untilProblem = (gateway: Asked, fields: Fields): Promise<HealthProblem> =>
  eventually(`health has a problem with ${JSON.stringify(fields)}`, async () => {
    const { problems } = await healthOf(gateway);
    expect(problems).toContainEqual(expect.objectContaining(fields));
    return problems.find((problem) =>
      Object.entries(fields).every(([name, value]) => problem[name as keyof HealthProblem] === value),
    );
  });

export interface Advice extends HealthProblem {
  /** The part of `next` that matches, or its first group. Fails if `next` does not say this. */
  readonly says: (pattern: RegExp) => string;
  /** Sends the first call in `next` that changes something, after replacing placeholders. Fails if it is refused. */
  readonly call: (placeholders?: Readonly<Record<string, string>>) => Promise<Answer>;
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
  const call: Advice['call'] = async (placeholders = {}) => {
    const text = Object.entries(placeholders).reduce(
      (filled, [placeholder, value]) => filled.replaceAll(placeholder, value),
      says(/(?:POST|PUT|PATCH|DELETE) \/v1\/[^\s,;]+(?: \{".*?\})?/),
    );
    const [method, path, ...json] = text.split(' ');
    const body: unknown = json.length === 0 ? undefined : JSON.parse(json.join(' '));
    const answer = await gateway.send(method!, path!, { body });
    if (answer.status >= 300) throw new Error(`${text} was refused: ${JSON.stringify(answer.body)}`);
    return answer;
  };
  await follow({ ...problem, says, call });
  // The same problem with another cause has not ended.
  const { cause: _cause, what: _what, why: _why, next: _next, since: _since, ...about } = fields;
  await eventually(`${problem.code} ends after: ${problem.next}`, async () => {
    expect((await healthOf(gateway)).problems).not.toContainEqual(expect.objectContaining(about));
    return true;
  });
  return problem;
}
