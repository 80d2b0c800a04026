/** Import and export over gRPC streams. The import treats the bytes of each vector's message as one line of input. */
import { Controller, Inject } from '@nestjs/common';
import { api } from '../contract.ts';
import {
  given,
  readFence,
  readItem,
  showEmbedding,
  showVersion,
  type ItemMessage,
} from '#api/own-messages.ts';
import { readJson, type SentJson } from '#api/wire.ts';
import { Nodes } from '#core/nodes/index.pg.ts';
import { embeddingOfText, parseItem } from '#core/quorum/index.ts';
import { floatBytes } from '../exports/line.ts';
import type { ParseLine } from '../imports/line.ts';
import type { PageRow } from '#core/rows/index.pg.ts';
import { versionView, type NameOfNode } from '#core/model/versioning/version-view.ts';
import { isPgquorumError } from '#core/platform/errors/error.ts';
import { ValueBudget } from '#core/platform/event-loop/bounded-json.ts';
import { mapInSlices } from '#core/platform/event-loop/time-slices.ts';
import type { CallContext } from '#host/gateway/grpc/call.ts';
import { messageType } from '#host/gateway/grpc/message-types.ts';
import { parseJsonFields } from '#host/gateway/grpc/decoding.ts';
import { showItemError, type WriteOptionsMessage } from '#host/gateway/grpc/messages.ts';
import { type RequestStream } from '#host/gateway/grpc/request-stream.ts';
import { Rpc } from '#host/gateway/serving/decorators.ts';
import { ExportOperations, type OpenExport } from './exports.ts';
import { ImportOperations, type NamedProgress } from './imports.ts';

/** An export collects rows until a message has this size. Up to sixteen messages wait in memory for a slow client. */
const messageBytes = 256 * 1024;

interface ImportMessage {
  readonly collection?: string;
  readonly vectors?: readonly ItemMessage[];
  readonly options?: WriteOptionsMessage | null;
  readonly from?: string;
  readonly timeoutMs?: number;
}

interface ExportMessage {
  readonly collection?: string;
  readonly after?: string;
  readonly include?: readonly string[];
  readonly token?: string;
  readonly filterJson?: SentJson;
}

@Controller()
export class LinesGrpcController {
  constructor(
    @Inject(ImportOperations) private readonly imports: ImportOperations,
    @Inject(ExportOperations) private readonly exports: ExportOperations,
    @Inject(Nodes) private readonly nodes: Nodes,
  ) {}

  @Rpc(api.importVectors)
  async *import(
    first: ImportMessage,
    { caller }: CallContext,
    others: RequestStream<ImportMessage>,
  ): AsyncGenerator<object> {
    const { collection = '', options, from, timeoutMs } = first;
    const { idempotencyKey = '', idempotencyRetry, lease, ...rest } = options ?? {};
    const call = {
      options: given({ ...rest, from, timeoutMs: timeoutMs === 0 ? undefined : timeoutMs }),
      idempotencyKey: idempotencyKey === '' ? null : idempotencyKey,
      isRetry: idempotencyRetry,
      lease: readFence(lease),
    };
    const over = new AbortController();
    const signal = signalOf(caller, over);
    try {
      const body = { parts: vectorsOf(first, others), parse: parseVector };
      const reports = await this.imports.open(collection, body, { ...call, caller: { ...caller, signal } });
      for await (const report of reports) {
        yield showReport(report);
        if (report.error !== undefined) throw report.error;
      }
    } finally {
      over.abort();
    }
  }

  @Rpc(api.exportVectors)
  async *export(
    { collection = '', after, include, token, filterJson }: ExportMessage,
    { caller }: CallContext,
  ): AsyncGenerator<object> {
    const over = new AbortController();
    const nameOf = (number: number) => this.nodes.nameOf(number);
    const filter = readJson('filter_json', filterJson);
    const query = given({ after, token, filter, include: include?.join(','), embedding: 'base64' });
    try {
      const found = await this.exports.open(collection, query, { ...caller, signal: signalOf(caller, over) });
      for await (const page of found.pages)
        for (const rows of partsOf(page)) yield { vectors: rows.map((row) => showRow(row, found, nameOf)) };
    } finally {
      over.abort();
    }
  }
}

const signalOf = ({ signal }: CallContext['caller'], over: AbortController): AbortSignal =>
  AbortSignal.any([signal, over.signal]);

async function* vectorsOf(
  first: ImportMessage,
  others: RequestStream<ImportMessage>,
): AsyncGenerator<readonly Buffer[], void> {
  const type = messageType('VectorItem');
  for (let message: ImportMessage | null = first; message !== null; message = await others.next())
    yield mapInSlices(message.vectors ?? [], (vector) => type.encode(vector).finish() as Buffer);
}

const parseVector: ParseLine = async (bytes, shape) => {
  const type = messageType('VectorItem');
  const message = type.toObject(type.decode(bytes)) as ItemMessage;
  try {
    await parseJsonFields(type, message, new ValueBudget());
    return parseItem(readItem(message), { ...shape, embedsNull: true });
  } catch (cause) {
    if (!isPgquorumError(cause)) throw cause;
    return { ok: false, id: message.id ?? null, error: cause };
  }
};

const showReport = ({ error: _, errors = [], token, ...report }: NamedProgress): object => ({
  ...report,
  token: token ?? '',
  errors: errors.map(({ line, id, error }) => ({ line, id: id ?? '', error: showItemError(error) })),
});

function* partsOf(page: readonly PageRow[]): Generator<readonly PageRow[], void> {
  let rows: PageRow[] = [];
  let bytes = 0;
  for (const row of page) {
    rows.push(row);
    bytes += (row.embedding?.length ?? 0) + (row.metadata?.length ?? 0) + (row.columns?.length ?? 0);
    if (bytes < messageBytes) continue;
    yield rows;
    rows = [];
    bytes = 0;
  }
  if (rows.length > 0) yield rows;
}

function showRow(row: PageRow, { options }: Pick<OpenExport, 'options'>, nameOf: NameOfNode): object {
  const { id, embedding, metadata, columns, crdt } = row;
  return {
    vector: {
      id,
      ...(embedding === null ? {} : { embedding: showExported(embedding) }),
      metadataJson: metadata ?? '',
      ...(crdt === undefined ? {} : { crdtJson: JSON.stringify(crdt) }),
    },
    ...(columns == null ? {} : { columnsJson: columns }),
    ...(options.version ? { version: showVersion(versionView(row, nameOf)) } : {}),
  };
}

const showExported = (embedding: string | Buffer): object =>
  typeof embedding === 'string'
    ? showEmbedding(embeddingOfText(embedding))
    : { f32le: floatBytes(embedding) };
