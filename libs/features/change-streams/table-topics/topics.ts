/**
 * Which collections have a table topic, and in which state the topics are. The cluster stores the choice through Raft.
 * The publisher stores the states on its own node, where health and the API read them. Pure.
 */
import type { TableTopicState } from '#core/health/index.ts';
import { msSql } from '#core/postgres/expressions.ts';
import { settingSql } from '#core/topology/index.ts';

export const topicsSetting = 'table-topics';
export const publisherLease = 'pgquorum:table-topics';

export type TopicFormat = TableTopicState['format'];

export interface TopicChoice {
  readonly format: TopicFormat;
  readonly partitions: number;
  /** When the choice was made. Making it again restarts the topic's publisher, which then compares. */
  readonly since: string;
}

/** By collection. */
export type TopicChoices = Readonly<Record<string, TopicChoice>>;

/** SQL: the `TopicChoices` as far as this node knows them, or null if there is none. */
export const choicesSql = settingSql(topicsSetting);

/** Node names contain no `.`, so this cannot be the name of a node's topic. */
export const tableTopicName = (cluster: string, collection: string): string =>
  `pgquorum.${cluster}.table.${collection}`;

/** One node returns these facts about the topics. */
export interface TopicDetails {
  readonly cluster: string;
  readonly index: number;
  readonly nowMs: number;
  readonly choices: TopicChoices | null;
  readonly leaseEpoch: number | null;
  readonly report: { readonly epoch: number; readonly topics: readonly TableTopicState[] } | null;
}

export const detailsSql = `json_build_object('cluster', (select n.cluster from pgquorum.node n),
  'index', (select t.index from pgquorum.topology t), 'nowMs', ${msSql('clock_timestamp()')},
  'choices', ${choicesSql},
  'leaseEpoch', (select l.epoch from pgquorum.lease l where l.resource = '${publisherLease}'),
  'report', (select to_json(r) from pgquorum.table_topic_report r))`;

/** How long a new choice may be without a publisher. */
const publisherWithinMs = 10_000;

export const noPublisher =
  'no replicator publishes the table topics: none has PGQUORUM_TABLE_TOPICS_BROKERS or PGQUORUM_KAFKA_BROKERS, or ' +
  `none can take the lease ${publisherLease}`;

/** `details` are those of the nodes that have answered. */
export function statesOf(details: readonly TopicDetails[]): TableTopicState[] {
  const [newest] = details.toSorted((a, b) => b.index - a.index);
  if (newest === undefined) return [];
  const { cluster, nowMs, choices, leaseEpoch } = newest;
  const reported = details.find(({ report }) => report?.epoch === leaseEpoch)?.report?.topics ?? [];
  const states = Object.entries(choices ?? {}).map(([collection, choice]): TableTopicState => {
    const found = reported.find((state) => state.collection === collection && state.since === choice.since);
    const isLeft = leaseEpoch === null && Math.abs(nowMs - Date.parse(choice.since)) > publisherWithinMs;
    return (
      found ?? {
        collection,
        topic: tableTopicName(cluster, collection),
        ...choice,
        sources: [],
        ...(isLeft ? { state: 'waiting', problem: noPublisher } : { state: 'starting' }),
      }
    );
  });
  return states.toSorted((a, b) => (a.collection < b.collection ? -1 : 1));
}
