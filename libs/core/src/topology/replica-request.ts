/** Requests that add or remove a node, and the jobs that they start. Pure. */
import { z } from 'zod';
import { nodeAddress } from '../platform/config/settings.ts';
import { defineJob } from '../jobs/job.ts';
import type { WithoutShards } from './topology.ts';

/** `by` says who adds the node, for the history. Without `role`, the node becomes a voter. */
export interface AddedBy {
  readonly by?: string;
  readonly role?: 'learner';
}

export interface AddArguments extends AddedBy {
  readonly name: string;
  readonly zone: string;
  readonly weight: number;
  /**
   * `sequences` allows tables whose keys come from a sequence that may give the same number on several nodes. By
   * default they are refused.
   */
  readonly allow: { readonly sequences: boolean };
  readonly withoutShards?: WithoutShards | undefined;
}

/**
 * It has no password (stored-address.ts). The address is not an argument of the job, because everybody who may list
 * jobs can see the arguments.
 */
export interface AddSecret {
  readonly url: string;
}

export interface RemoveArguments {
  readonly node: string;
  readonly lost: boolean;
  /**
   * A node can be declared lost only if it does not answer. If a server does answer at its address, the request is
   * refused with a code for that answer. Passing this code in `despite` overrides the refusal.
   */
  readonly despite: string | null;
  readonly topics: 'keep' | 'delete';
  /** The node is demoted: it hands over its data like a node that leaves, but then stays as a learner. */
  readonly staysAs?: 'learner';
  /** Who asked for the removal, for the history. */
  readonly by?: string | undefined;
}

export const addRequest = z.strictObject({
  ...nodeAddress.shape,
  allow: z.strictObject({ sequences: z.boolean().default(false) }).default({ sequences: false }),
  takesShards: z
    .boolean()
    .optional()
    .describe('False: the node joins no replica set, until a resize gives it shards.'),
});
export type AddRequest = z.infer<typeof addRequest>;

export interface AddReplicaJob {
  readonly arguments: AddArguments;
  readonly secret: AddSecret;
  readonly unit: 'keys';
  readonly checkpoint: { readonly number: number };
  readonly result: { readonly node: string; readonly number: number } | null;
}
export const addReplicaJob = defineJob<AddReplicaJob>({ kind: 'add-replica', unit: 'keys', rollsBack: true });

export type RemoveOptions = Omit<RemoveArguments, 'node'>;

export const removalSteps = ['move shards', 'mark', 'hand over', 'close', 'retire', 'clean', 'done'] as const;
export type RemovalStep = (typeof removalSteps)[number];

export interface RemoveReplicaJob {
  readonly arguments: RemoveArguments;
  readonly unit: 'steps';
  readonly checkpoint: {
    readonly next: RemovalStep;
    /**
     * Number of shards that were moved so far. It is stored to show progress, because a job that makes progress is not
     * given up.
     */
    readonly moved?: number;
  };
  readonly result: {
    readonly node: string;
    readonly lost: boolean;
    readonly deletedTopics?: readonly string[];
  } | null;
}
export const removeReplicaJob = defineJob<RemoveReplicaJob>({
  kind: 'remove-replica',
  unit: 'steps',
  rollsBack: true,
});

export interface PromoteJob {
  readonly arguments: { readonly node: string; readonly by?: string | undefined };
  readonly unit: 'keys';
  /** The numbers of the nodes from which the learner copies. */
  readonly checkpoint: { readonly origins: readonly number[] };
  /** The nodes from which it has copied. */
  readonly result: { readonly node: string; readonly from: readonly string[] };
}
export const promoteJob = defineJob<PromoteJob>({ kind: 'promote', unit: 'keys' });

const nodesMax = 100;

export const resizeRequest = z.strictObject({
  add: z
    .array(addRequest.meta({ id: 'JoiningNode' }))
    .max(nodesMax)
    .optional()
    .describe('Databases that join, in this order.'),
  giveShards: z
    .array(z.string())
    .max(nodesMax)
    .optional()
    .describe('Nodes that have joined without shards, and now get their share.'),
  remove: z
    .array(z.string())
    .max(nodesMax)
    .optional()
    .describe('Nodes that leave. No node can join in the same call.'),
});
export type ResizeRequest = z.infer<typeof resizeRequest>;

export interface ResizeJob {
  readonly arguments: {
    readonly add: readonly AddArguments[];
    /** Nodes that have joined without shards. */
    readonly giveShards: readonly string[];
    readonly remove: readonly string[];
    readonly by?: string | undefined;
  };
  /** The addresses of the new nodes, in the order of `add`. */
  readonly secret: readonly AddSecret[];
  readonly unit: 'steps';
  /** `inner` is the checkpoint of the step that comes next. */
  readonly checkpoint: { readonly next: number; readonly inner: unknown };
  readonly result: { readonly nodes: number } | null;
}

export const resizeJob = defineJob<ResizeJob>({ kind: 'resize', unit: 'steps', rollsBack: true });
