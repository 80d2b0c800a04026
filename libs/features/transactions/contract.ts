import type { InputOf, ResultOf } from '#api/operation.ts';
import { inDoubtOperations } from './operations/in-doubt.ts';
import { transactionOperations } from './operations/transactions.ts';

export const api = { ...transactionOperations, ...inDoubtOperations };

export type Input<Id extends keyof typeof api> = InputOf<(typeof api)[Id]>;
export type Result<Id extends keyof typeof api> = ResultOf<(typeof api)[Id]>;
