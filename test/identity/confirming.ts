/** Confirms the identity of a node like a replicator does, for tests without one. */
import { createLogger } from '#core/platform/observability/logger.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { watchIdentity } from '#core/membership/identity/identity.pg.ts';

/** Confirms each start of the node's server until it is disposed. `aliveMs` is the same as in identity.pg.ts. */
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
