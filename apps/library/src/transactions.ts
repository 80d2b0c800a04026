/** The operations of the gateway with its transaction manager. This file loads Nest, so import it late. */
import { parseInput } from '#api/input.ts';
import type { Settings } from '#core/platform/config/settings.ts';
import type { Logger } from '#core/platform/observability/logger.ts';
import { api, type Input } from '#features/transactions/contract.ts';
import { TransactionManager } from '#features/transactions/protocol/transactions.ts';
import { openOperations as openAll } from '../../gateway/src/embedded.ts';

export async function openOperations(settings: Settings, logger: Logger) {
  const operations = await openAll(settings, logger);
  const input = <Id extends keyof typeof api>(id: Id, fields: object): Input<Id> =>
    parseInput(api[id], fields);
  return { ...operations, input, transactions: operations.get(TransactionManager) };
}

export type Operations = Awaited<ReturnType<typeof openOperations>>;
