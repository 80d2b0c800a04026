/** Imports and exports like a client that knows only HTTP. */
import { Readable } from 'node:stream';
import { createInterface } from 'node:readline';
import type { TestGateway } from '../../support/gateway-fixture.ts';

export interface Report {
  readonly line: number;
  readonly written: number;
  readonly failed: number;
  readonly rate: number;
  readonly done: boolean;
  readonly errors?: readonly {
    readonly line: number;
    readonly id: string | null;
    readonly error: { readonly code: string; readonly detail: string };
  }[];
  readonly token?: string | null;
  readonly error?: { readonly code: string; readonly status: number };
}

type Body = string | Uint8Array<ArrayBuffer> | AsyncIterable<string | Uint8Array>;

export interface Sent {
  readonly query?: string;
  readonly headers?: Readonly<Record<string, string>>;
  readonly signal?: AbortSignal;
}

/** Starts an import and returns the response. Progress reports arrive in it while the body is still being sent. */
export const openImport = (
  { gateway }: Pick<TestGateway, 'gateway'>,
  collection: string,
  body: Body,
  { query = '', headers = {}, signal }: Sent = {},
): Promise<Response> =>
  fetch(`http://127.0.0.1:${gateway.httpPort}/v1/collections/${collection}/import${query}`, {
    method: 'POST',
    headers: { 'content-type': 'application/x-ndjson', ...headers },
    body: typeof body === 'string' || ArrayBuffer.isView(body) ? body : Readable.toWeb(Readable.from(body)),
    duplex: 'half',
    ...(signal === undefined ? {} : { signal }),
  } as RequestInit);

/** Yields the JSON lines of a response. If the caller stops reading, the connection is closed. */
export async function* linesOf<T>(answer: Response): AsyncGenerator<T, void> {
  const input = Readable.fromWeb(answer.body as never);
  try {
    for await (const line of createInterface({ input })) yield JSON.parse(line) as T;
  } finally {
    input.on('error', () => undefined); // nobody reads any more
    input.destroy();
  }
}

export async function importLines(...args: Parameters<typeof openImport>): Promise<Report[]> {
  const answer = await openImport(...args);
  if (answer.status !== 200) throw new Error(`${answer.status}: ${await answer.text()}`);
  return allOf(linesOf<Report>(answer));
}

export async function allOf<T>(items: AsyncIterable<T>): Promise<T[]> {
  const all: T[] = [];
  for await (const item of items) all.push(item);
  return all;
}

export const openExport = (
  { gateway }: Pick<TestGateway, 'gateway'>,
  collection: string,
  { query = '', headers = {}, signal }: Sent = {},
): Promise<Response> =>
  fetch(`http://127.0.0.1:${gateway.httpPort}/v1/collections/${collection}/export${query}`, {
    headers,
    ...(signal === undefined ? {} : { signal }),
  });

export const exportText = async (...args: Parameters<typeof openExport>): Promise<string> => {
  const answer = await openExport(...args);
  const text = await answer.text();
  if (answer.status !== 200) throw new Error(`${answer.status}: ${text}`);
  return text;
};
