/** Confirms the identity of a node as a replicator does, for tests that run no replicator. */
import { createLogger } from '#core/platform/observability/logger.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { watchIdentity } from '#core/membership/identity/identity.pg.ts';

/**
 * Confirms the node's identity after each start of its server, until the result is disposed. For `aliveMs`, see
 * identity.pg.ts.
 */
export function confirming(
  node: ClusterNode,
  peers: readonly ClusterNode[],
  { aliveMs = 60_000 } = {},
): AsyncDisposable {
  const abort = new AbortController();
  const watching = watchIdentity(
    {
      node,
      peers,
      aliveMs,
      logger: createLogger({ app: 'test', level: 'silent' }),
      onRenumbered: () => undefined,
    },
    { everyMs: 100, signal: abort.signal },
  );
  return {
    [Symbol.asyncDispose]: async () => {
      abort.abort();
      await watching;
    },
  };
}
