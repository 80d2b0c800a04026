/** Opens the cluster from the settings of a gateway. Also adds nodes that are in the settings but join later. */
import type { Settings } from '#core/platform/config/settings.ts';
import type { Logger } from '#core/platform/observability/logger.ts';
import { connectionShares } from '#core/postgres/connection-shares.ts';
import { listedNodes } from '#core/membership/discovery/discover.pg.ts';
import { Nodes, ProcessReporter } from '#core/nodes/index.pg.ts';
import { admitWaiting, openCluster } from '#core/membership/index.pg.ts';
import type { PgquorumError } from '#core/platform/errors/error.ts';
import { monotonicMs } from '#core/platform/runtime.ts';
import { ReadRates } from '#core/rebalancing/index.ts';

export interface OpenNodes {
  readonly nodes: Nodes;
  /** The process reports these rates to a node. */
  readonly reads: ReadRates;
  /**
   * Resolves if the cluster version is raised beyond what this program supports. The gateway then serves no request.
   */
  readonly tooOld: Promise<PgquorumError>;
  close(): Promise<void>;
}

function checkZone({ zone }: Settings, zones: readonly string[], logger: Logger): void {
  if (zone !== undefined && !zones.includes(zone))
    logger.warn(
      `no node is in the zone ${zone} of this gateway, so it uses the primary of each shard, wherever ` +
        `that is; if that is not intended, set PGQUORUM_ZONE to one of ${zones.join(', ')}`,
    );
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
  checkZone(settings, [...new Set(members.map(({ address }) => address.zone))], logger);
  const tooOld = Promise.withResolvers<PgquorumError>();
  void tooOld.promise.then((err) => logger.fatal({ err }, err.detail));
  const nodes = new Nodes(members, {
    ...connectionShares(settings),
    zone: settings.zone,
    staysReady: true,
    waiting,
    topology,
    onTooOld: tooOld.resolve,
  });
  // Probe the nodes before the first request, to learn which of them have missed a change of a collection.
  await nodes.probeBriefly();
  const nearestFirst = () =>
    nodes.inOrder(
      nodes.all.map(({ name }) => name),
      'nearest',
    );
  const reads = new ReadRates();
  const reporter = new ProcessReporter({
    application: 'gateway',
    nodes: nearestFirst,
    reads: () => reads.report(monotonicMs()),
    logger,
  });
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
    reads,
    tooOld: tooOld.promise,
    close: async () => {
      end.abort();
      await Promise.all([admitting, reporter.stop()]);
      await nodes.close();
    },
  };
}
