/** Serves the operations on table topics. The cluster stores the choice, and a replicator publishes. */
import { Controller, Inject } from '@nestjs/common';
import { CollectionDirectory } from '#core/ddl/index.pg.ts';
import type { TableTopicState } from '#core/health/index.ts';
import { askEach, Nodes } from '#core/nodes/index.pg.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { pageOf } from '#core/platform/requests/list-query.ts';
import { wallClockText } from '#core/platform/runtime.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';
import { defaultTimeoutMs, probeWithinMs } from '#core/quorum/index.ts';
import { TopologyStore } from '#core/topology/index.pg.ts';
import type { Call } from '#host/gateway/serving/caller.ts';
import { Serves } from '#host/gateway/serving/decorators.ts';
import { api, type Input, type Result } from '../contract.ts';
import {
  detailsSql,
  statesOf,
  tableTopicName,
  topicsSetting,
  type TopicChoice,
  type TopicChoices,
  type TopicDetails,
} from '../table-topics/topics.ts';
import { SETTINGS } from '#host/gateway/core.module.ts';
import type { Settings } from '#core/platform/config/settings.ts';

@Controller()
export class TableTopicsController {
  constructor(
    @Inject(Nodes) private readonly nodes: Nodes,
    @Inject(CollectionDirectory) private readonly directory: CollectionDirectory,
    @Inject(SETTINGS) private readonly settings: Settings,
  ) {}

  @Serves(api.listTableTopics)
  async list(query: Input<'listTableTopics'>): Promise<Result<'listTableTopics'>> {
    return pageOf(await this.#states(), query, ({ collection }) => collection);
  }

  @Serves(api.setTableTopic)
  async set(
    { collection: name, format, partitions }: Input<'setTableTopic'>,
    { principal }: Call,
  ): Promise<Result<'setTableTopic'>> {
    const { name: collection } = await this.directory.refresh(name, deadlineIn(defaultTimeoutMs));
    const choices = await this.#decide(collection, principal, (before) => ({
      format: format ?? before?.format ?? 'debezium-schema',
      partitions: partitions ?? before?.partitions ?? 1,
      since: wallClockText(),
    }));
    const topic = tableTopicName(this.settings.cluster, collection);
    return { collection, topic, ...choices![collection]!, state: 'starting', sources: [] };
  }

  @Serves(api.deleteTableTopic)
  async delete({ collection }: Input<'deleteTableTopic'>, { principal }: Call): Promise<void> {
    await this.#decide(collection, principal, () => null);
  }

  async #decide(
    collection: string,
    by: string,
    change: (before: TopicChoice | undefined) => TopicChoice | null,
  ): Promise<TopicChoices | null> {
    await using store = new TopologyStore(this.nodes.all);
    const { value } = await store.set(
      topicsSetting,
      ({ settings }) => {
        const choices = new Map(Object.entries((settings.get(topicsSetting)?.value ?? {}) as TopicChoices));
        const choice = change(choices.get(collection));
        if (choice === null) choices.delete(collection);
        else choices.set(collection, choice);
        return choices.size === 0 ? null : Object.fromEntries(choices);
      },
      by,
    );
    return value;
  }

  async #states(): Promise<TableTopicState[]> {
    const sql = `select ${detailsSql} as details`;
    const answers = await askEach(this.nodes.all, probeWithinMs, (client) =>
      client.query<{ details: TopicDetails }>(sql),
    );
    const details = answers.flatMap((asked) => ('answer' in asked ? asked.answer.rows[0]!.details : []));
    if (details.length === 0) throw new PgquorumError('replicas_unavailable', 'no node can be reached');
    return statesOf(details);
  }
}
