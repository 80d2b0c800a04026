/** Requests that add or remove a node, and the jobs that they start. Pure. */
import { z } from 'zod';
import { nodeAddress } from '../../platform/config/settings.ts';

export const addReplicaJob = 'add-replica';
export const removeReplicaJob = 'remove-replica';

/** The same as JobRequest, which pure code cannot import. */
interface StartedJob {
  readonly kind: string;
  readonly arguments: unknown;
  readonly unit: string;
  readonly secret?: unknown;
  readonly takesBack?: boolean;
}

/** Who adds a node, for the history, and as what. By default it may vote. */
export interface AddedBy {
  readonly by?: string;
  readonly role?: 'learner';
}

export interface AddArguments extends AddedBy {
  readonly name: string;
  readonly zone: string;
  readonly weight: number;
  /**
   * `sequences` allows keys from sequences that may give the same number on several nodes. By default they are refused.
   */
  readonly allow: { readonly sequences: boolean };
}

/**
 * The password is sealed (sealed-address.ts). The address is not an argument of the job, because everybody who may list
 * jobs can see the arguments.
 */
export interface AddSecret {
  readonly url: string;
}

export interface RemoveArguments {
  readonly node: string;
  readonly lost: boolean;
  /** An answer at the address of a lost node that does not count as a sign of life. */
  readonly despite: string | null;
  readonly topics: 'keep' | 'delete';
  /** Who asked for it, for the history. */
  readonly by?: string | undefined;
}

export const addRequest = z.strictObject({
  ...nodeAddress.shape,
  allow: z.strictObject({ sequences: z.boolean().default(false) }).default({ sequences: false }),
});
export type AddRequest = z.infer<typeof addRequest>;

/** The URL must already be sealed. */
export const addJob = ({ name, url, zone, weight, allow }: AddRequest, added: AddedBy = {}): StartedJob => ({
  kind: addReplicaJob,
  arguments: { name, zone, weight, allow, ...added } satisfies AddArguments,
  secret: { url } satisfies AddSecret,
  unit: 'keys',
  takesBack: true,
});

export type RemoveOptions = Omit<RemoveArguments, 'node'>;

export const removeJob = (given: RemoveArguments): StartedJob => ({
  kind: removeReplicaJob,
  arguments: given,
  unit: 'steps',
  takesBack: true,
});
