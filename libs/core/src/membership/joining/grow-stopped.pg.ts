/**
 * Opens a cluster whose list of nodes has grown while it was stopped, as by `pgquorum up --nodes`. Each new database
 * gets the objects of the replicated schemas before it joins. No replicator may be running, so no schema can change.
 */
import { followedNumber, nodesEverNamed } from '../../topology/index.ts';
import type { NodeAddress } from '../../platform/config/settings.ts';
import { awaitAll } from '../../postgres/await-all.ts';
import { withConnection } from '../../postgres/connect.pg.ts';
import { readSchemaNumber } from '../../replication/index.pg.ts';
import { isLogMoving, logIsMoving } from '../log-move/move.pg.ts';
import type { InitOptions } from '../startup/initialize.pg.ts';
import { openCluster, type OpenedCluster } from '../startup/open-cluster.pg.ts';
import { survey } from '../startup/survey.pg.ts';
import { createAttachedSchemas } from './attached-schemas.pg.ts';

export interface GrownCluster extends OpenedCluster {
  /** The listed nodes, without the new ones that cannot join now. */
  readonly listed: readonly NodeAddress[];
}

export async function openGrown(
  options: InitOptions & { readonly pgBin: string | undefined },
): Promise<GrownCluster> {
  const { topology } = await survey(options);
  const fresh = options.nodes.filter(
    ({ name }) => topology.index > 0 && nodesEverNamed(topology, name).length === 0,
  );
  const listed = options.nodes.filter((node) => !fresh.includes(node));
  let opened = await openCluster({ ...options, nodes: listed });
  for (const joiner of fresh) {
    const problems =
      (await whyNotNow(opened)) ??
      (await createAttachedSchemas({ ...options, joiner, nodes: opened.nodes }, true));
    if (problems !== null) {
      await options.onWaiting?.(
        `node ${joiner.name} does not join before the next start: ${problems.join('; ')}`,
      );
      continue;
    }
    listed.push(joiner);
    opened = await openCluster({ ...options, nodes: listed });
  }
  return { ...opened, listed };
}

async function whyNotNow({ topology, nodes, unreachable }: OpenedCluster): Promise<string[] | null> {
  if (unreachable.length > 0) return unreachable.map(({ name }) => `node ${name} is down`);
  if (await isLogMoving(nodes)) return [logIsMoving];
  const numbers = await awaitAll(
    nodes
      .filter(({ joining }) => joining !== true)
      .map(({ address }) => withConnection(address, { application: 'pgquorum joining' }, readSchemaNumber)),
  );
  return numbers.every((number) => number === followedNumber(topology))
    ? null
    : ['a schema change is still on its way'];
}
