/** The gRPC methods to add, remove and resync replicas. */
import type { ReplicaOperations } from '../operations/replicas.ts';
import { showJob } from './job-message.ts';
import type { CallContext, Method } from './method.ts';

export interface AddMessage {
  readonly name?: string;
  readonly url?: string;
  readonly zone?: string;
  readonly weight?: number;
  readonly allowSequences?: boolean;
}

export const addBody = ({ name, url, zone, weight, allowSequences }: AddMessage): object => ({
  ...(name === undefined ? {} : { name }),
  ...(url === undefined ? {} : { url }),
  ...(zone === undefined || zone === '' ? {} : { zone }),
  ...(weight === undefined || weight === 0 ? {} : { weight }),
  ...(allowSequences === true ? { allow: { sequences: true } } : {}),
});

interface RemoveMessage {
  readonly node?: string;
  readonly lost?: boolean;
  readonly deleteTopics?: boolean;
  readonly despite?: string;
}

export const replicaMethods = (replicas: ReplicaOperations): Record<string, Method> => ({
  AddReplica: async (message: AddMessage, { caller }: CallContext) =>
    showJob(await replicas.add(addBody(message), { by: caller.principal })),
  RemoveReplica: async (
    { node = '', lost = false, deleteTopics = false, despite = '' }: RemoveMessage,
    { caller }: CallContext,
  ) =>
    showJob(
      await replicas.remove(node, {
        lost,
        despite: despite === '' ? null : despite,
        topics: deleteTopics ? 'delete' : 'keep',
        by: caller.principal,
      }),
    ),
  SyncReplica: async ({ node = '' }: { node?: string }) => showJob(await replicas.sync(node)),
});
