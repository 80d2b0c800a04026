/** Serves the operations on dead letters. */
import { Controller, Inject, Module } from '@nestjs/common';
import { api, type Input, type Result } from '#api/catalog.ts';
import { Nodes } from '#core/nodes/index.pg.ts';
import { DeadLetterReplay, DeadLetterStore } from '#core/conflicts/index.pg.ts';
import { defaultTimeoutMs } from '#core/quorum/index.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';
import { deadLetterQuery } from '#core/replication/index.ts';
import { LOGGER, provide } from '#host/gateway/core.module.ts';
import type { Call } from '#host/gateway/serving/caller.ts';
import { Serves } from '#host/gateway/serving/decorators.ts';

@Controller()
export class DeadLettersController {
  constructor(
    @Inject(DeadLetterStore) private readonly store: DeadLetterStore,
    @Inject(DeadLetterReplay) private readonly replays: DeadLetterReplay,
  ) {}

  @Serves(api.listDeadLetters)
  list(query: Input<'listDeadLetters'>): Promise<Result<'listDeadLetters'>> {
    return this.store.list(deadLetterQuery(query), deadlineIn(defaultTimeoutMs));
  }

  @Serves(api.getDeadLetter)
  get({ id }: Input<'getDeadLetter'>): Promise<Result<'getDeadLetter'>> {
    return this.store.get(id, deadlineIn(defaultTimeoutMs));
  }

  @Serves(api.replayDeadLetter)
  replay({ id }: Input<'replayDeadLetter'>, { principal }: Call): Promise<Result<'replayDeadLetter'>> {
    return this.replays.replay(id, principal);
  }

  @Serves(api.discardDeadLetter)
  discard({ id }: Input<'discardDeadLetter'>, { principal }: Call): Promise<Result<'discardDeadLetter'>> {
    return this.store.discard(id, principal, deadlineIn(defaultTimeoutMs));
  }
}

@Module({
  controllers: [DeadLettersController],
  providers: [
    provide(DeadLetterStore, [Nodes], (nodes) => new DeadLetterStore(nodes)),
    provide(
      DeadLetterReplay,
      [DeadLetterStore, LOGGER],
      (store, logger) => new DeadLetterReplay({ store, logger }),
    ),
  ],
})
export class DeadLettersModule {}
