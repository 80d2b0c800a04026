/** Opens the cluster from the settings of a gateway. Also adds nodes that are in the settings but join later. */
import type { Settings } from '#core/platform/config/settings.ts';
import type { Logger } from '#core/platform/observability/logger.ts';
import { connectionShares } from '#core/postgres/connection-shares.ts';
import { listedNodes } from '#core/membership/discovery/discover.pg.ts';
import { Nodes } from '#core/cluster/nodes/nodes.pg.ts';
import { admitWaiting, openCluster } from '#core/membership/founding/open-cluster.pg.ts';

export interface OpenNodes {
  readonly nodes: Nodes;
  close(): Promise<void>;
}

export async function openNodes(settings: Settings, logger: Logger): Promise<OpenNodes> {
  const opening = {
    nodes: await listedNodes(settings, (line) => logger.warn(line)),
    cluster: settings.cluster,
    log: settings.kafkaBrokers === undefined ? 'wal' : 'kafka',
    onWaiting: (what: string) => logger.warn(what),
  } as const;
  const { nodes: members, unreachable, waiting, topology } = await openCluster(opening);
  for (const { name, problem } of [...unreachable, ...waiting])
    logger.warn({ node: name, problem }, `started without node ${name}: ${problem}`);
  const zones = [...new Set(members.map(({ address }) => address.zone))];
  if (settings.zone !== undefined && !zones.includes(settings.zone))
    logger.warn(
      `no node is in the zone ${settings.zone} of this gateway, so it uses the primary of each shard, wherever ` +
        `that is; if that is not intended, set PGQUORUM_ZONE to one of ${zones.join(', ')}`,
    );
  const nodes = new Nodes(members, {
    ...connectionShares(settings),
    zone: settings.zone,
    staysReady: true,
    waiting,
    topology,
  });
  // Before the first request, it must be known which nodes lack a change of a collection.
  await nodes.probeBriefly();
  const end = new AbortController();
  const onWaiting = (now: typeof waiting): void => {
    nodes.waiting = now;
  };
  const admitting =
    waiting.length === 0
      ? Promise.resolve()
      : admitWaiting({ opening, onWaiting }, end.signal).catch((err: unknown) =>
          logger.error(
            { err },
            'nodes that were listed but could not join can join only at the next start of this process',
          ),
        );
  return {
    nodes,
    close: async () => {
      end.abort();
      await admitting;
      await nodes.close();
    },
  };
}
