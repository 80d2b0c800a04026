/** The gRPC methods about the control plane. Encoding leaves out the fields that are null. */
import { pageOf } from '#core/platform/requests/short-list.ts';
import { whileKnown } from '../access/identity.ts';
import type { Caller } from '../operations/caller.ts';
import { waitMs, type ControlOperations } from '../operations/control.ts';
import { showJob } from './job-message.ts';
import { given } from './messages.ts';
import { addBody, type AddMessage } from './replicas.ts';
import type { CallContext, Method } from './method.ts';

interface WaitMessage {
  readonly since?: string;
  readonly timeoutMs?: number;
}

/** Without a time in the message, the waiting ends before the deadline, so that the answer still arrives. */
export const waiting = ({ since, timeoutMs }: WaitMessage, context: CallContext): Record<string, unknown> =>
  given({
    since,
    timeoutMs: timeoutMs ?? Math.min(waitMs.default, Math.floor(0.9 * (context.timeoutMs ?? Infinity))),
  });

export const callerOf = ({ caller: { principal, signal }, identity }: CallContext): Caller => ({
  principal,
  signal: whileKnown(identity, signal ?? new AbortController().signal),
});

export const controlMethods = (control: ControlOperations): Record<string, Method> => ({
  GetLeader: () => control.leader(),
  TransferLeader: ({ to }: { to?: string }, context: CallContext) =>
    control.transfer(given({ to }), callerOf(context)),
  ResumeVoters: (_: unknown, { caller }: CallContext) => control.resume(caller.principal),
  GetTopology: (message: WaitMessage, context: CallContext) =>
    control.topology(waiting(message, context), callerOf(context), context.identity.rights),
  ListDecisions: async ({ limit, cursor }: { limit?: number; cursor?: string }) =>
    pageOf(await control.history(), given({ limit: limit === 0 ? undefined : limit, cursor }), ({ index }) =>
      String(index),
    ),
  WaitForStable: (message: WaitMessage, context: CallContext) =>
    control.stable(waiting(message, context), callerOf(context)),
  AddLearner: async (message: AddMessage, { caller }: CallContext) => {
    const answer = await control.addLearner(given({ ...addBody(message) }), caller.principal);
    return 'role' in answer ? { role: answer } : { job: showJob(answer) };
  },
  RemoveLearner: ({ name = '' }: { name?: string }, { caller }: CallContext) =>
    control.removeLearner(name, caller.principal),
  AddWitness: ({ name, url, zone }: AddMessage, { caller }: CallContext) =>
    control.addWitness(given({ name, url, zone }), caller.principal),
  RemoveWitness: async ({ name = '' }: { name?: string }, { caller }: CallContext) => {
    await control.removeWitness(name, caller.principal);
    return {};
  },
});
