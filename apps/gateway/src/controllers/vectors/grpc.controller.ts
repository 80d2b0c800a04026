/** Serves vectors over gRPC. Messages are converted to the HTTP form, so that both share their checks. */
import { createHash } from 'node:crypto';
import { Controller, Inject } from '@nestjs/common';
import { api } from '#api/catalog.ts';
import {
  given,
  readFence,
  readItem,
  readPatch,
  showVersion,
  type ItemMessage,
  type PatchMessage,
} from '#api/own-messages.ts';
import { job } from '#api/schemas.ts';
import { readJson, writeValue, type SentJson } from '#api/wire.ts';
import { staleField } from '#core/nodes/index.ts';
import { staleMsOf } from '#core/quorum/index.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { mapInSlices } from '#core/platform/event-loop/time-slices.ts';
import type { CallContext } from '#host/gateway/grpc/call.ts';
import {
  receiptOf,
  showItemError,
  showReceipt,
  showStored,
  type WriteOptionsMessage,
} from '#host/gateway/grpc/messages.ts';
import type { WriteCall } from '#host/gateway/serving/caller.ts';
import { Rpc } from '#host/gateway/serving/decorators.ts';
import { VectorOperations, type WriteAnswer } from './vectors.ts';

@Controller()
export class VectorsGrpcController {
  constructor(@Inject(VectorOperations) private readonly vectors: VectorOperations) {}

  @Rpc(api.upsertVectors)
  async upsert(request: UpsertMessage, context: CallContext): Promise<object> {
    const items = (request.vectors ?? []).map((item, at) => readItem(item, `vectors.${at}.`));
    return showWrite(
      await this.vectors.upsert(
        request.collection ?? '',
        { vectors: items },
        { ...(await writeCall(request, context)), embedsNull: true },
      ),
    );
  }

  @Rpc(api.patchVector)
  async patch(
    request: PatchMessage & { readonly options?: WriteOptionsMessage | null },
    context: CallContext,
  ): Promise<object> {
    const { collection = '', id = '', ifMatch = '' } = request;
    const result = await this.vectors.patch(collection, id, readPatch(request), {
      ...(await writeCall(request, context)),
      ifMatch: ifMatch === '' ? null : ifMatch,
    });
    return showWrite({ results: [result], ...result });
  }

  @Rpc(api.deleteVectors)
  async remove(request: DeleteMessage, context: CallContext): Promise<object> {
    const { collection = '', ids = [], filterJson, all } = request;
    const chosen = given({ filter: readJson('filter_json', filterJson), all });
    const body = ids.length === 0 && Object.keys(chosen).length > 0 ? chosen : { ids, ...chosen };
    const answer = await this.vectors.removeAll(collection, body, await writeCall(request, context));
    if ('results' in answer) return showWrite(answer);
    return 'job' in answer ? { job: writeValue(answer.job, job) } : { ...answer, token: answer.token ?? '' };
  }

  @Rpc(api.getVectors)
  async get(request: IdsMessage, { caller, timeoutMs }: CallContext): Promise<object> {
    const results = await this.vectors.getAll(
      request.collection ?? '',
      { ids: request.ids ?? [] },
      {
        caller,
        options: given({
          consistency: request.consistency,
          include: request.include?.join(','),
          token: request.token,
          timeoutMs,
        }),
      },
    );
    return {
      results: await mapInSlices(results, (result) => ({
        ...('error' in result
          ? { id: result.id ?? '', error: showItemError(result.error) }
          : showStored(result)),
        ...staleField(staleMsOf(result)),
      })),
    };
  }
}

/** Sorts a protobuf map for hashing. Its entries may come in another order when the same request is sent again. */
const inOneOrder = (map: object): object =>
  Object.fromEntries(Object.entries(map).toSorted(([a], [b]) => (a < b ? -1 : 1)));

interface WriteMessage
  extends Pick<PatchMessage, 'embedding' | 'crdt'>, Pick<UpsertMessage, 'vectors' | 'options'> {}

/** A hash of the request without its options. It detects an idempotency key that is reused for another request. */
async function digestOf({ vectors = [], crdt, ...rest }: WriteMessage): Promise<string> {
  const hash = createHash('sha256');
  const parts = [{ ...rest, options: null, crdt: inOneOrder(crdt ?? {}) }, ...vectors];
  await mapInSlices(parts, ({ embedding, ...part }) => {
    const { f32le, ...other } = embedding ?? {};
    // Hashes the bytes of the embedding directly. JSON would write a number for each byte.
    hash.update(JSON.stringify([part, embedding && other, f32le?.length])).update(f32le ?? '');
  });
  return hash.digest('hex');
}

async function writeCall(request: WriteMessage, { caller, timeoutMs }: CallContext): Promise<WriteCall> {
  const { consistency, copies, zones, coordinator, idempotencyKey, idempotencyRetry, onTimeout, lease } =
    request.options ?? {};
  const key = idempotencyKey === undefined || idempotencyKey === '' ? null : idempotencyKey;
  return {
    caller,
    options: given({ consistency, copies, zones, coordinator, onTimeout, timeoutMs }),
    idempotencyKey: key,
    isRetry: idempotencyRetry,
    lease: readFence(lease),
    body: key === null ? '' : await digestOf(request),
  };
}

function showWrite({ results, consistency, token }: WriteAnswer): object {
  const errors = results.flatMap((result) => ('error' in result ? [result.error] : []));
  if (errors.length > 0 && errors.length === results.length) throw errorOfAll(errors);
  return {
    results: results.map((result) => {
      if (!('error' in result)) return { ...result, version: showVersion(result.version) };
      const receipt = receiptOf(result.error);
      return {
        id: result.id ?? '',
        error: showItemError(result.error),
        ...(receipt === undefined ? {} : { receipt: showReceipt(receipt) }),
      };
    }),
    consistency,
    token: token ?? '',
  };
}

/**
 * Chooses the error for a call in which all items failed. A failed gRPC call has one status and no results. If some
 * items were committed, but on too few replicas, their error is chosen. It then carries a receipt (id, version and
 * confirming nodes) for each of these items.
 */
function errorOfAll(errors: readonly PgquorumError[]): PgquorumError {
  const committed = errors.filter((error) => receiptOf(error) !== undefined);
  const [shown] = committed;
  if (shown === undefined) return errors[0]!;
  const extra = { ...shown.extra, receipts: committed.map(receiptOf) };
  return new PgquorumError(shown.code, shown.detail, { cause: shown, extra });
}

interface UpsertMessage {
  readonly collection?: string;
  readonly vectors?: readonly ItemMessage[];
  readonly options?: WriteOptionsMessage | null;
}
interface IdsMessage {
  readonly collection?: string;
  readonly ids?: readonly string[];
  readonly consistency?: string;
  readonly include?: readonly string[];
  readonly token?: string;
  readonly options?: WriteOptionsMessage | null;
}

interface DeleteMessage extends IdsMessage {
  readonly filterJson?: SentJson;
  readonly all?: boolean;
}
