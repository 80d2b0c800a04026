/** Serves the operations with which an operator sees and resolves transactions. */
import { Controller, Inject } from '@nestjs/common';
import { api, type Input, type Result } from '../contract.ts';
import { Nodes } from '#core/nodes/index.pg.ts';
import { resolveTransaction } from '#core/two-phase/index.pg.ts';
import { TransactionManager } from '../protocol/transactions.ts';
import { listInDoubt, StatusBoard } from '#core/health/index.pg.ts';
import type { Call } from '#host/gateway/serving/caller.ts';
import { Serves } from '#host/gateway/serving/decorators.ts';

@Controller()
export class InDoubtController {
  constructor(
    @Inject(Nodes) private readonly nodes: Nodes,
    @Inject(StatusBoard) private readonly board: StatusBoard,
    @Inject(TransactionManager) private readonly manager: TransactionManager,
  ) {}

  @Serves(api.listTransactions)
  async list(): Promise<Result<'listTransactions'>> {
    return { ...(await listInDoubt(this.nodes, this.board)), open: this.manager.listOpen() };
  }

  @Serves(api.resolveTransaction)
  resolve(
    { transaction }: Input<'resolveTransaction'>,
    { principal }: Call,
  ): Promise<Result<'resolveTransaction'>> {
    return resolveTransaction(this.nodes, transaction, principal);
  }
}
