/** Asks the nodes for the first holder of a writer generation, and takes the steps that failover.ts names. */
import { countedNodes, type Lease } from '../../topology/index.ts';
import { until } from '../../platform/loops.ts';
import { monotonicMs } from '../../platform/runtime.ts';
import { spreadTimeoutMs } from '../../postgres/timeouts.ts';
import { copySetAside } from '../../replication/index.pg.ts';
import {
  formerWriters,
  headwayOf,
  nextStep,
  patienceMs,
  rankOf,
  withoutFailover,
  type Patience,
  type Step,
} from './failover.ts';
import {
  askEveryMs,
  mergeInto,
  PeerReports,
  ownPositions,
  wholeTables,
  type PositionContext,
} from './positions.pg.ts';
import { bringSchema } from './spread.pg.ts';
import { waitingOf, type Sight } from './states.ts';
import { writerSettingOf, type PositionReport } from '../rules/terms.ts';

export interface FailoverOptions {
  readonly lease: Lease;
  /** Returns the topology and the lease that the loop `writer` has read last. */
  readonly sight: () => Sight;
  /** Called if the node will not open in a moment. */
  readonly onWaiting: (reason: string, awaited?: string) => Promise<void>;
}

export async function failOver(
  began: PositionContext,
  { lease, sight, onWaiting }: FailoverOptions,
): Promise<Extract<Step, { kind: 'open' | 'pass' }>> {
  const current = (): PositionContext => ({ ...began, topology: sight().topology });
  const hasFormer = (): boolean => formerWriters(sight().topology, lease).length > 0;
  if (wholeTables(began.topology).length === 0 && !hasFormer())
    return { kind: 'open', takeover: withoutFailover(lease, {}) };
  using peers = new PeerReports(current, {
    rankOf: (report) => rankOf(report, lease.epoch),
    fence: () => (hasFormer() ? lease.epoch : undefined),
  });
  const merged = new Map<string, PositionReport>();
  const beganMs = monotonicMs();
  const isOverSince = (sinceMs: number) => (patience: Patience) => {
    const far = patience === 'stored' ? [] : began.nodes.map(({ address }) => address);
    return monotonicMs() > sinceMs + spreadTimeoutMs(far, 'catchUp', patienceMs[patience]);
  };
  let headway = { text: '', sinceMs: beganMs };
  let fence: number | undefined;
  let hasActed = false;
  const takeStep = async () => {
    const context = current();
    context.signal.throwIfAborted();
    peers.throwIfFailed();
    const own = await ownPositions(context, { withCopies: merged.size > 0, fence });
    if (!peers.first.has(own.name)) peers.first.set(own.name, own);
    const known = {
      ...sight(),
      lease,
      own,
      merged,
      first: peers.first,
      latest: peers.latest,
      waiting: waitingOf(sight()),
    };
    const text = headwayOf(known);
    if (text !== headway.text) headway = { text, sinceMs: monotonicMs() };
    const step = nextStep({
      ...known,
      hasWaited: isOverSince(beganMs),
      isStalled: isOverSince(headway.sinceMs),
    });
    if (step.kind === 'open' || step.kind === 'pass') return step;
    hasActed = step.kind === 'fence' || step.kind === 'merge';
    if (step.kind === 'fence') {
      fence = lease.epoch;
      // The fenced node opens at its next step. It could not act on further reports, so it stops asking the peers.
      peers[Symbol.dispose]();
    } else if (step.kind === 'merge') {
      await onWaiting(`it merges the rows of ${step.sources.map(({ name }) => name).join(', ')}`);
      await merge(context, step.sources);
      for (const report of step.sources) merged.set(report.name, report);
    } else if (step.kind === 'wait') await onWaiting(step.reason, step.awaited);
    return null;
  };
  const everyMs = (): number => (hasActed ? 0 : askEveryMs(headway.sinceMs));
  return (await until(takeStep, { everyMs, signal: began.signal }))!;
}

async function merge(context: PositionContext, reports: readonly PositionReport[]): Promise<void> {
  const { node, nodes, topology } = context;
  const sources = nodes.filter(({ name }) => reports.some((report) => report.name === name));
  const { terms } = writerSettingOf(topology);
  const except = countedNodes(topology).flatMap(({ name, number }) => (name in terms ? [] : number));
  for (const origin of sources) await bringSchema(context, { origin, target: node });
  await copySetAside({ ...context, sources, targets: [node], except });
  await mergeInto(context, { target: node, sources });
}
