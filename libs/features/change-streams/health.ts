/** Finds table topics that lag, or that need an operator. Pure. */
import {
  otherwise,
  type Evidence,
  type Finding,
  type HealthCheck,
  type TableTopicState,
} from '#core/health/index.ts';
import { actions, advise } from '#core/platform/errors/actions.ts';
import { detailsSql, noPublisher, statesOf, type TopicDetails } from './table-topics/topics.ts';

interface Details {
  readonly table_topics?: TopicDetails;
}

const lagMsMax = 60_000;

const statesIn = ({ nodes }: Evidence<Details>): TableTopicState[] =>
  statesOf(nodes.flatMap(({ details }) => details?.table_topics ?? []));

export const check: HealthCheck<Details> = {
  detailsSql: `${detailsSql} as table_topics`,

  findings: (evidence) => statesIn(evidence).flatMap(findingsOf),

  status(evidence) {
    const tableTopics = statesIn(evidence);
    return tableTopics.length > 0 ? { tableTopics } : {};
  },

  gauges(gauge) {
    const lag = gauge(
      'pgquorum_table_topic_lag_seconds',
      'How long the oldest write has waited for its table topic. No value without a publisher.',
      ['collection'],
    );
    const due = gauge(
      'pgquorum_table_topic_comparison_due_seconds',
      'For how long a table topic has needed a comparison that has not ended. 0 if it needs none.',
      ['collection'],
    );
    return ({ tableTopics = [] }) => {
      lag.reset();
      due.reset();
      for (const { collection, lagMs, comparison } of tableTopics) {
        if (lagMs === undefined) continue;
        lag.set({ collection }, lagMs / 1000);
        due.set({ collection }, (comparison?.dueForMs ?? 0) / 1000);
      }
    };
  },
};

function findingsOf({ collection, topic, state, problem = '', lagMs = 0 }: TableTopicState): Finding[] {
  if (state === 'broken') {
    const what = `the topic ${topic} does not become equal to its table`;
    return [{ code: 'table_topic_broken', collection, what, ...otherwise(problem, remedyOf(problem)) }];
  }
  if (state !== 'waiting' && lagMs <= lagMsMax) return [];
  const show = actions.tableTopics();
  const next =
    problem === noPublisher
      ? 'give the replicators the brokers, or solve the other problems'
      : advise`remove the cause; the topic then catches up by itself, and ${show} shows how far it is`;
  const why =
    problem ||
    'rows are written faster than the publisher can send them, or a commit on a source waits for a standby';
  const what = `the topic ${topic} lacks changes of its table`;
  const cause = why.startsWith('Kafka') && { cause: 'kafka' as const };
  return [{ code: 'table_topic_behind', collection, what, ...otherwise(why, next), ...cause }];
}

function remedyOf(problem: string): string {
  if (problem.includes('max.message.bytes'))
    return 'make the row smaller; or raise that limit, up to 64 MiB, and switch the topic on again, which compares it';
  if (problem.startsWith('another program')) return 'stop that program, or give each cluster its own name';
  if (problem.includes('kafka-configs')) return 'run that command';
  const anew = 'delete the topic, empty its sinks, and reset their offsets; pgquorum then fills a new topic';
  return problem.includes('partition')
    ? `if only the format or the partitions differ, switch the topic on with those that it has; otherwise ${anew}`
    : anew;
}
