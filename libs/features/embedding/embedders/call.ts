/** One call of the embeddings API of OpenAI. */
import { z } from 'zod';
import type { Embedder } from '#core/tables/embedder.ts';
import type { EmbedderEndpoint } from '#core/platform/config/settings.ts';
import { activeSpan } from '#core/platform/observability/tracing.ts';
import { post, type FailedCall } from '#core/platform/models/call.ts';

export type CallOutcome =
  | { readonly kind: 'ok'; readonly vectors: readonly Float32Array[]; readonly modelTokens: number }
  | FailedCall;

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
