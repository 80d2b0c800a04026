/** Why a stream from the first node to the second has ended. */
import { isPgquorumError } from '#core/platform/errors/error.ts';
import type { Cluster } from '../harness/cluster.ts';

export const codeOf = (cause: unknown): string => (isPgquorumError(cause) ? cause.code : String(cause));

export const problem = async (cluster: Cluster): Promise<string | null> =>
  (
    await cluster.query<{ problem: string | null }>(1, 'select problem from pgquorum.source where origin = 1')
  )[0]!.problem;
