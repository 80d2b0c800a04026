/** Waits for what the health of a gateway says. */
import { expect } from '@jest/globals';
import type { Health, HealthProblem } from '#core/cluster/health/problem.ts';
import { eventually } from '#testing/wait.process.ts';
import type { TestGateway } from './gateway-fixture.ts';

export const healthOf = async (gateway: TestGateway): Promise<Health> =>
  (await gateway.send('GET', '/v1/cluster/health')).body as Health;

export const untilHealthy = (gateway: TestGateway): Promise<unknown> =>
  eventually('the cluster is healthy', async () => {
    expect(await healthOf(gateway)).toMatchObject({ status: 'healthy', problems: [] });
    return true;
  });

/** Returns the first problem that has these fields. */
export const untilProblem = (gateway: TestGateway, fields: Partial<HealthProblem>): Promise<HealthProblem> =>
  eventually(`health has a problem with ${JSON.stringify(fields)}`, async () => {
    const { problems } = await healthOf(gateway);
    expect(problems).toContainEqual(expect.objectContaining(fields));
    return problems.find((problem) =>
      Object.entries(fields).every(([name, value]) => problem[name as keyof HealthProblem] === value),
    );
  });
