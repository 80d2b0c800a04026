/**
 * The loops `control` and `topology` of one node in a process of their own, with the settings of the environment. They
 * are all that a replicator does for the control plane. control-plane.bench.ts starts it.
 */
import { loadSettings } from '#testing/settings.ts';
import { closeLateNode } from '#core/membership/identity/close.pg.ts';
import { openCluster } from '#core/membership/startup/open-cluster.pg.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { runControlMember, controlSettings } from '#core/topology/control/member.pg.ts';
import { runNodeReconciler } from '#core/ddl/reconcile-node.pg.ts';

const settings = loadSettings(process.env);
const { nodes: listed = [], cluster, replicatorNodes } = settings;
const { nodes } = await openCluster({ nodes: listed, cluster, log: 'wal' });
const node = nodes.find(({ name }) => name === replicatorNodes![0])!;
const logger = createLogger({ app: 'bench', level: 'error' });
const { signal } = new AbortController();
process.on('disconnect', () => process.exit());
await Promise.all([
  runControlMember(
    { node: node.address, listed, settings: controlSettings(settings), logger },
    { everyMs: 0, signal },
  ),
  runNodeReconciler(
    { node, nodes, isBehind: () => false, close: (client) => closeLateNode(client, node.name), logger },
    { everyMs: 500, signal },
  ),
]);
