import { Controller, Inject, Module } from '@nestjs/common';
import { StatusBoard } from '#core/health/index.pg.ts';
import { endpointsOf } from '#core/platform/secrets/secrets.ts';
import { LOGGER, provide, SETTINGS, TEXT_EMBEDDER } from '#host/gateway/core.module.ts';
import { ReadRates } from '#core/rebalancing/index.ts';
import { CollectionDirectory } from '#core/ddl/index.pg.ts';
import { ReplicaRouter } from '#core/quorum/index.pg.ts';
import { Reader } from '#core/quorum/index.ts';
import { GatewayMetrics } from '#host/gateway/metrics.ts';
import { Counter, Gauge, type Registry } from '#core/platform/observability/metrics.ts';
import { pageOf } from '#core/platform/requests/list-query.ts';
import { Serves } from '#host/gateway/serving/decorators.ts';
import { api, type Input, type Result } from '../contract.ts';
import { check } from '../health.ts';
import { SearchGrpcController } from './grpc.controller.ts';
import { SearchHttpController } from './http.controller.ts';
import { SearchOperations } from './searches.ts';
import { Searcher } from '../queries/searcher.pg.ts';
import { SearchMemory } from '../codes/memory.pg.ts';
import { Rerankers } from '../reranking/rerankers.ts';

@Controller()
class RerankersController {
  constructor(@Inject(Rerankers) private readonly rerankers: Rerankers) {}

  @Serves(api.listRerankers)
  listRerankers(query: Input<'listRerankers'>): Promise<Result<'listRerankers'>> {
    return Promise.resolve(pageOf(this.rerankers.known, query, ({ name }) => name));
  }
}

@Module({
  controllers: [SearchHttpController, SearchGrpcController, RerankersController],
  providers: [
    provide(
      Rerankers,
      [SETTINGS, GatewayMetrics],
      (settings, { registry }) =>
        new Rerankers(
          endpointsOf(settings, (of) => of.rerankers),
          registry,
        ),
    ),
    provide(
      SearchMemory,
      [SETTINGS, LOGGER, GatewayMetrics, StatusBoard],
      (settings, logger, metrics, board) => {
        const memory = new SearchMemory(settings.searchMemoryBytesMax, logger);
        watchMemory(memory, metrics.registry);
        board.watch(check, memory);
        return Object.assign(memory, { onApplicationShutdown: () => memory[Symbol.dispose]() });
      },
    ),
    provide(
      Searcher,
      [ReplicaRouter, Reader, SearchMemory, GatewayMetrics],
      (router, reader, memory, metrics) =>
        new Searcher({ router, reader, memory, onSecondRead: (read) => metrics.countSecondRead(read) }),
    ),
    provide(
      SearchOperations,
      [CollectionDirectory, Searcher, ReadRates, TEXT_EMBEDDER, Rerankers, GatewayMetrics],
      (directory, searcher, reads, embedders, rerankers, metrics) =>
        new SearchOperations({ directory, searcher, reads, embedders, rerankers, metrics }),
    ),
  ],
})
export class FeatureModule {}

function watchMemory(memory: SearchMemory, registry: Registry): void {
  const registers = [registry];
  const used = new Gauge({
    name: 'pgquorum_search_memory_bytes',
    help: 'The memory of this gateway that holds the codes and the remembered fields of a collection.',
    labelNames: ['collection'],
    registers,
    collect: (): void => {
      used.reset();
      for (const { collection, bytes } of memory.state.collections) used.set({ collection }, bytes);
    },
  });
  const budget = new Gauge({
    name: 'pgquorum_search_memory_max_bytes',
    help: 'The most memory that this gateway uses for the codes of all collections.',
    registers,
  });
  budget.set(memory.state.bytesMax);
  const searches = new Counter({
    name: 'pgquorum_code_searches_total',
    help: 'Searches of a node through the index async, by who compared the codes: gateway, or node, which is slower.',
    labelNames: ['collection', 'codes'],
    registers,
  });
  memory.onSearch = (collection, codes) => searches.inc({ collection, codes });
  const loads = new Counter({
    name: 'pgquorum_field_loads_total',
    help: 'How often this gateway has read a field of filters from a node. Each load reads the whole table.',
    labelNames: ['collection'],
    registers,
  });
  memory.onFieldLoad = (collection) => loads.inc({ collection });
}
