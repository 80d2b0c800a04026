/**
 * The channel between the gateway and `pgquorum up`, which is its parent and supervises the embedded nodes. The gateway
 * sends requests over the IPC channel of the process. The gateway exits when that channel closes, so no request waits
 * forever.
 */
import type { ErrorCode } from '#core/platform/errors/codes.ts';
import { isPgquorumError, PgquorumError } from '#core/platform/errors/error.ts';

/** This command-line flag tells the gateway that its parent process answers a `NodeRequest`. */
export const supervisedFlag = '--embedded-nodes';

export interface EmbeddedNodeView {
  readonly name: string;
  readonly state: 'running' | 'starting' | 'stopped';
}

/** The simulated network between two zones. */
export interface LinkView {
  readonly zones: readonly string[];
  readonly roundTripMs: number;
  readonly cut: boolean;
}

export interface LinkChange {
  /** Two zones mean the link between them, one zone means its links, and none means all links. */
  readonly zones?: readonly string[] | undefined;
  readonly roundTripMs?: number | undefined;
  readonly cut?: boolean | undefined;
}

export type NodeRequest =
  | { readonly kind: 'list' }
  | { readonly kind: 'stop' | 'start'; readonly name: string }
  | { readonly kind: 'links'; readonly change: LinkChange };

export interface EmbeddedView {
  readonly nodes: readonly EmbeddedNodeView[];
  /** Empty if no regions are simulated. */
  readonly links: readonly LinkView[];
}

/** Executes a request, and returns all nodes and links as they are afterwards. */
export type AskSupervisor = (request: NodeRequest) => Promise<EmbeddedView>;

type Reply = { readonly id: number } & (
  { readonly view: EmbeddedView } | { readonly error: { readonly code: ErrorCode; readonly detail: string } }
);

/** The gateway's end of the channel. Undefined if no supervisor with embedded nodes has started this process. */
export function supervisorOf(child: NodeJS.Process): AskSupervisor | undefined {
  if (!child.argv.includes(supervisedFlag) || child.send === undefined) return undefined;
  const waiting = new Map<number, (reply: Reply) => void>();
  let lastId = 0;
  child.on('message', (reply: Reply) => waiting.get(reply.id)?.(reply));
  return async (request) => {
    const id = (lastId += 1);
    const reply = await new Promise<Reply>((resolve, reject) => {
      waiting.set(id, resolve);
      child.send!({ id, request }, (cause: Error | null) => cause !== null && reject(cause));
    }).finally(() => waiting.delete(id));
    if ('error' in reply) throw new PgquorumError(reply.error.code, reply.error.detail);
    return reply.view;
  };
}

/**
 * The supervisor's end of the channel: executes a request, and returns the reply. Never rejects. Returns undefined for
 * a message that is no request.
 */
export async function replyTo(message: unknown, execute: AskSupervisor): Promise<Reply | undefined> {
  const { id, request } = message as { id: number; request?: NodeRequest };
  if (request === undefined) return undefined;
  try {
    return { id, view: await execute(request) };
  } catch (cause) {
    const { code, detail } = isPgquorumError(cause)
      ? cause
      : new PgquorumError('embedded_failed', String(cause));
    return { id, error: { code, detail } };
  }
}
