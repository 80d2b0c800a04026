/** One call of a model's endpoint, and the embeddings API of OpenAI. */
import { z } from 'zod';
import type { Embedder } from '../../collections/embedder.ts';
import type { EmbedderEndpoint, ModelEndpoint } from '../../platform/config/settings.ts';
import { activeSpan } from '../../platform/observability/tracing.ts';
import { timeoutSignal, wallClockMs } from '../../platform/runtime.ts';

/**
 * - `busy`: the endpoint gets too many requests. `down`: no answer, or an error from a proxy.
 * - `refused`: the endpoint rejects one of the texts, or all. `broken`: an internal error, which a text may have caused
 *   too.
 * - `misfit`: a wrong address, key or model.
 */
export type Failure = 'busy' | 'down' | 'refused' | 'broken' | 'misfit';

export interface FailedCall {
  readonly kind: Failure;
  readonly why: string;
  readonly retryAfterMs?: number;
}

export type CallOutcome =
  | { readonly kind: 'ok'; readonly vectors: readonly Float32Array[]; readonly modelTokens: number }
  | FailedCall;

const callWithinMs = 120_000;
const messageLengthMax = 1000;

const answerSchema = z.object({
  data: z.array(z.object({ index: z.number().optional(), embedding: z.custom<string | number[]>() })),
  usage: z.object({ total_tokens: z.number().optional() }).nullish(),
});

/** Never rejects. No outcome contains the URL or the API key. */
export async function callEndpoint(
  endpoint: EmbedderEndpoint,
  { model, dimensions }: Pick<Embedder, 'model' | 'dimensions'>,
  input: readonly string[],
  signal: AbortSignal,
): Promise<CallOutcome> {
  const span = activeSpan()?.beginStep('embeddings', { 'gen_ai.request.model': model });
  const answer = await post(
    endpoint,
    'embeddings',
    { model, input, dimensions, encoding_format: 'base64' },
    signal,
  );
  const outcome = answer.kind === 'ok' ? vectorsOf(answer.body, input.length) : answer;
  span?.end(outcome.kind === 'ok' ? undefined : outcome.kind);
  return outcome;
}

/** Never rejects. The URL of the endpoint may end with `path` already. An answer that is not JSON has the body null. */
export async function post(
  { url, key }: ModelEndpoint,
  path: 'embeddings' | 'rerank',
  body: object,
  signal: AbortSignal,
): Promise<FailedCall | { readonly kind: 'ok'; readonly body: unknown }> {
  const address = new URL(url);
  address.pathname = address.pathname.replace(new RegExp(`(/${path})?/?$`), `/${path}`);
  try {
    const response = await fetch(address, {
      method: 'POST',
      headers: {
        'content-type': 'application/json',
        ...(key !== undefined && { authorization: `Bearer ${key}` }),
      },
      body: JSON.stringify(body),
      redirect: 'manual',
      signal: AbortSignal.any([signal, timeoutSignal(callWithinMs)]),
    });
    const text = await response.text();
    return response.ok ? { kind: 'ok', body: parsed(text) } : failureOf(response, text);
  } catch (error) {
    const { name, cause } = error as Error;
    return {
      kind: 'down',
      why: `does not answer (${(cause as { code?: string } | undefined)?.code ?? name})`,
    };
  }
}

function parsed(text: string): unknown {
  try {
    return JSON.parse(text);
  } catch {
    return null;
  }
}

function vectorsOf(body: unknown, count: number): CallOutcome {
  const answer = answerSchema.safeParse(body).data;
  const vectors = (answer?.data ?? [])
    .toSorted((a, b) => (a.index ?? 0) - (b.index ?? 0))
    .map(({ embedding }) => floatsOf(embedding));
  if (vectors.length !== count || vectors.some(({ length }) => length === 0))
    return { kind: 'misfit', why: 'does not answer with one embedding for each text' };
  // No search would find a vector that has only zeros, or a value that is not finite. A NaN arrives in JSON as null.
  if (!vectors.every((vector) => vector.every(Number.isFinite) && vector.some((value) => value !== 0)))
    return {
      kind: 'broken',
      why: 'answers with a vector that has only zeros, or values that are no numbers',
    };
  return { kind: 'ok', vectors, modelTokens: answer?.usage?.total_tokens ?? 0 };
}

/** Some servers send numbers although they were asked for base64. */
function floatsOf(embedding: unknown): Float32Array {
  if (typeof embedding !== 'string')
    return Float32Array.from(Array.isArray(embedding) ? embedding : [], (element) =>
      typeof element === 'number' ? element : NaN,
    );
  const bytes = Uint8Array.from(Buffer.from(embedding, 'base64'));
  return bytes.length % 4 === 0 ? new Float32Array(bytes.buffer) : new Float32Array();
}

/**
 * The endpoint's own message is never passed on or logged: it may quote the API key, the address, or the text of
 * another caller. The usual causes are recognized, and said in these words.
 */
const usualCauses = {
  'the text is too long for the model':
    /too (long|large|many tokens)|context (length|window)|(maximum|less than).{0,40}tokens/i,
  'the quota is used up': /quota|billing/i,
  'the model does not take this number of dimensions': /dimensions/i,
  'it does not have this model': /(no|only|unknown|invalid) model|model.{0,200}not.(found|exist)/i,
};

function failureOf({ status, headers }: Response, text: string): FailedCall {
  if (status === 401 || status === 403) return { kind: 'misfit', why: `refuses the key (${status})` };
  const message = text.slice(0, messageLengthMax);
  const cause = Object.entries(usualCauses).find(([, pattern]) => pattern.test(message));
  const why = `answers ${status}${cause === undefined ? '' : `: ${cause[0]}`}`;
  const retryAfterMs = retryAfterMsOf(headers.get('retry-after'));
  if (status === 429) return { kind: 'busy', why, retryAfterMs };
  if (status === 408 || status > 500) return { kind: 'down', why, retryAfterMs };
  return { kind: status === 500 ? 'broken' : [400, 413, 422].includes(status) ? 'refused' : 'misfit', why };
}

/** The header Retry-After has either a number of seconds or a date. */
function retryAfterMsOf(header: string | null): number {
  const ms = /^[\d.]+$/.test(header ?? '') ? 1000 * Number(header) : Date.parse(header ?? '') - wallClockMs();
  return ms > 0 ? ms : 0;
}
