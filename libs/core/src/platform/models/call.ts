/** One call of the HTTP endpoint of a model, which embeds or reranks texts, and the kinds of its failures. */
import type { ModelEndpoint } from '../config/settings.ts';
import { timeoutSignal, wallClockMs } from '../runtime.ts';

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

const callWithinMs = 120_000;

const messageLengthMax = 1000;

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
