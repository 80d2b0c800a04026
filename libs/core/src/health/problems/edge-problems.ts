/** The problems of replication between nodes that can be reached. Pure. */
import { kafkaProblemPattern } from '../../changelog/kafka/address.ts';
import { actions, advise } from '../../platform/errors/actions.ts';
import { describeEdge, describePause, failingEdges, isSilent, type Edge } from '../status/status.ts';
import {
  catchingUp,
  explain,
  explainState,
  kafkaFails,
  noFreeConnection,
  noReplicator,
  notFed,
  otherwise,
  standbyAbsent,
} from './causes.ts';
import type { Evidence, ExaminedNode, HealthLimits } from './evidence.ts';
import { whyUnwritable } from './node-problems.ts';
import type { Explanation, Finding } from './problem.ts';

interface Ends {
  readonly edge: Edge;
  readonly from: ExaminedNode;
  readonly to: ExaminedNode;
  readonly limits: HealthLimits;
}
type OfEdge = Omit<Finding, 'node' | 'origin'>;

/**
 * Reports the Kafka errors that replicators have stored. After a restart, a stored error is cleared only by the next
 * change from the origin. So an error counts only while both nodes of its edge have a heartbeat.
 */
export function kafkaFindings({ nodes, limits }: Evidence): Finding[] {
  const served = nodes.filter(({ facts }) => facts !== null && !isSilent(facts, limits));
  const failing = served.flatMap(({ name, facts }) =>
    facts!.sources.flatMap(({ origin, problem, sinceMs }) => {
      const text = kafkaProblemPattern.exec(problem ?? '')?.[0];
      return text === undefined || !served.some(({ number }) => number === origin)
        ? []
        : { name, text, sinceMs };
    }),
  );
  if (failing.length === 0) return [];
  const names = [...new Set(failing.map(({ name }) => name))].join(', ');
  const times = failing.flatMap(({ sinceMs }) => sinceMs ?? []);
  return [
    {
      code: 'kafka_unavailable',
      what: `the replicators of ${names} cannot use ${failing[0]!.text}`,
      sinceMs: times.length === 0 ? undefined : Math.min(...times),
      ...kafkaFails,
    },
  ];
}

/** Reports a move from the WAL to Kafka from the first node that feeds a topic, until no edge reads the WAL. */
export function logMoveFindings({ nodes }: Evidence): Finding[] {
  const reached = nodes.filter(({ facts }) => facts !== null);
  const has = ({ facts }: ExaminedNode, log: string): boolean =>
    facts!.sources.some((source) => source.log === log);
  const unfed = reached.filter((node) => !has(node, 'capture')).map(({ name }) => name);
  const onWal = reached.filter((node) => has(node, 'wal')).map(({ name }) => name);
  if (onWal.length === 0 || unfed.length === reached.length) return [];
  const explanation =
    unfed.length > 0
      ? otherwise(
          `the replicators of ${unfed.join(', ')} have no brokers in their settings, or do not run`,
          `restart the replicators of ${unfed.join(', ')} with PGQUORUM_KAFKA_BROKERS, and then all gateways`,
        )
      : otherwise(
          `${onWal.join(', ')} must still read the WAL of a peer, until its topic works and its WAL is applied`,
          'wait; if this lasts, start the nodes that are down, end long transactions, and check that all ' +
            'replicators have PGQUORUM_KAFKA_BROKERS; their logs say what the move waits for',
        );
  return [{ code: 'log_moving', what: 'the move from the WAL to Kafka has not ended', ...explanation }];
}

export function edgeFindings({ nodes, edges, limits }: Evidence): Finding[] {
  const failing = new Set(failingEdges(nodes, edges));
  const byName = new Map(nodes.map((node) => [node.name, node]));
  return edges.flatMap((edge) => {
    const ends = { edge, from: byName.get(edge.from)!, to: byName.get(edge.to)!, limits };
    const paused = failing.has(edge) || edge.state === 'paused' ? pauses(ends) : [];
    // A table that was changed by hand, or lacks a change of its definition, is reported as a problem of its own. So
    // the pauses that it causes are left out.
    const causing = [...(ends.to.details?.changedTables ?? []), ...(ends.to.details?.behind ?? [])];
    const ownPauses = paused.filter(
      (pause) => !causing.some(({ collection }) => collection === pause.collection),
    );
    const found = [
      ...(failing.has(edge) ? [stuck(ends)] : []),
      ...(paused.length > 0 ? ownPauses : parked(ends)),
    ];
    return found.map(({ code, ...rest }) => ({ code, node: edge.to, origin: edge.from, ...rest }));
  });
}

/** Returns a problem of the origin or the target that is enough to stop the edge between them. */
function ofItsNodes({ from, to, limits }: Ends): Explanation | undefined {
  const silent = [to, from].find(({ facts }) => isSilent(facts, limits));
  const absent = from.details?.absentStandbys ?? [];
  const heldBack = absent.length === 0 ? undefined : standbyAbsent(from.name, absent);
  const full = to.details?.isFull === true ? noFreeConnection(to.name) : undefined;
  return (
    whyUnwritable(to) ?? whyUnwritable(from) ?? heldBack ?? full ?? (silent && noReplicator(silent.name))
  );
}

function stuck(ends: Ends): OfEdge {
  const { edge, from, to } = ends;
  const what = describeEdge(edge);
  const sinceMs =
    to.facts?.sources.find(({ origin, sinceMs }) => origin === from.number && sinceMs != null)?.sinceMs ??
    to.details?.watched.find(
      ({ origin, target, state }) => origin === from.number && target === to.number && state === edge.state,
    )?.sinceMs;
  // An error about WAL senders or replication rights comes from the origin. Any other error comes from the target.
  const failedOn = /WAL[ _]?sender|replication (role|slots)/i.test(what) ? from.name : to.name;
  const known = explain(edge.problem ?? '', failedOn) ?? ofItsNodes(ends);
  switch (edge.state) {
    case 'lagging':
      return lagging(ends);
    case 'resync': {
      const why = `node ${to.name} has missed changes, so all rows are compared and copied`;
      const usual = otherwise(
        why,
        advise`wait: it ends by itself, unless a collection is paused; ${actions.lag()} shows how far it is`,
      );
      return { code: 'edge_resync', what, sinceMs, ...(known ?? usual) };
    }
    case 'joining': {
      const why = `the edge is new; its slot must wait for all transactions that were open on node ${from.name}`;
      const usual = otherwise(
        why,
        "wait; if this lasts, end long transactions, and read the replicator's log",
      );
      return { code: 'edge_starting', what, sinceMs, ...(known ?? usual) };
    }
    case 'syncing': {
      const why = `the edge is new, and node ${to.name} has applied nothing yet`;
      const usual = otherwise(why, `wait; if this lasts, ${noReplicator(to.name).next}`);
      return { code: 'edge_starting', what, sinceMs, mayWait: 'apply', ...(known ?? usual) };
    }
    default: {
      const { name } = [from, to].find(({ facts }) => facts!.identity !== null) ?? to;
      const next = `the edge is tried again all the time; read the log of the replicator of node ${name}`;
      return { code: 'edge_down', what, sinceMs, ...(known ?? otherwise(edge.problem!, next)) };
    }
  }
}

/** Whether most of the lag of an edge arises before its changes are in Kafka. */
function waitsForFeed({ edge, from }: Ends): boolean {
  const { progress, pulses, nowMs } = from.facts!;
  const fed = progress.find(({ log }) => log === 'capture')?.reached ?? Infinity;
  return pulses.some(([atMs, , position]) => position > fed && nowMs - atMs > edge.ms! / 2);
}

function lagging(ends: Ends): OfEdge {
  const { edge, from, to } = ends;
  const kafka = from.facts!.sources.some(({ log }) => log === 'capture') ? 'the brokers of Kafka, ' : '';
  const slow = otherwise(
    `node ${to.name} applies changes more slowly than they are written, or they do not arrive`,
    advise`check ${kafka}the disk and processor of node ${to.name}, the network, and the limit that
      ${actions.throttle()} shows`,
  );
  const unfed = waitsForFeed(ends) ? notFed(from.name) : undefined;
  return {
    code: 'edge_lagging',
    // Leaves out the edge's problem, because a paused collection is reported separately.
    what: describeEdge({ ...edge, problem: null }),
    sinceMs: from.facts!.nowMs - edge.ms!,
    mayWait: unfed ? undefined : 'apply',
    ...(ofItsNodes(ends) ?? unfed ?? (to.liveness === 'returning' ? catchingUp(to.name) : slow)),
  };
}

function pauses({ edge, from, to }: Ends): OfEdge[] {
  const here = (to.facts?.pauses ?? []).filter(({ origin }) => origin === from.number);
  return here.map((pause) => {
    const { collection, code, reason, sqlstate, sinceMs } = pause;
    const usual =
      code === 'position_lost'
        ? otherwise(
            `node ${to.name} has missed changes of the collection, so its rows are copied again`,
            'wait; if the reason names an obstacle, remove it',
          )
        : otherwise(
            `node ${to.name} cannot apply changes of the collection, most often because its table differs`,
            `remove the reason on node ${to.name}, and the parked changes are applied within a second`,
          );
    return {
      code: 'collection_paused',
      collection,
      object: code,
      what: describeEdge({ ...edge, problem: describePause(pause) }),
      sinceMs,
      ...((to.facts!.unwritable === null ? undefined : whyUnwritable(to)) ??
        explainState(sqlstate, to.name) ??
        explain(reason, to.name) ??
        usual),
    };
  });
}

function parked({ edge: { parked: count, parkedMs }, from, to, limits }: Ends): OfEdge[] {
  if (parkedMs === null || parkedMs <= limits.lagReadyMaxMs) return [];
  const changes = count === 1 ? '1 change is' : `${count} changes are`;
  return [
    {
      code: 'changes_parked',
      what: `${from.name} to ${to.name}: ${changes} parked, the oldest for ${parkedMs} ms`,
      sinceMs: to.facts!.parked.find(({ origin }) => origin === from.number)!.oldestMs,
      mayWait: 'parked',
      ...(whyUnwritable(to) ??
        (isSilent(to.facts, limits)
          ? noReplicator(to.name)
          : otherwise(
              `no lock was found on node ${to.name}, so they probably wait for rows that a foreign key or unique ` +
                'index requires',
              'solve the problems of other edges first; a change whose row never arrives becomes a dead letter',
            ))),
    },
  ];
}
