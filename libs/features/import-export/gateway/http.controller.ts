/** Import and export over HTTP, as JSON lines. The number of lines is not limited. */
import { Controller, Inject, Param, Req, Res } from '@nestjs/common';
import type { FastifyReply, FastifyRequest } from 'fastify';
import { api, type Result } from '../contract.ts';
import { Nodes } from '#core/nodes/index.pg.ts';
import { exportLine, lastLine } from '../exports/line.ts';
import { parseLine } from '../imports/line.ts';
import { whileKnown } from '#host/gateway/access/identity.ts';
import { identityOf, readCall, writeCall } from '#host/gateway/http/call.ts';
import { beginLines, type LineAnswer } from '#host/gateway/http/line-answer.ts';
import { lineBodyOf } from '#host/gateway/http/line-body.ts';
import { problemOf } from '#host/gateway/http/problem.ts';
import { Route } from '#host/gateway/serving/decorators.ts';
import { ExportOperations, type OpenExport } from './exports.ts';
import { ImportOperations, type NamedProgress } from './imports.ts';

@Controller()
export class LinesHttpController {
  constructor(
    @Inject(ImportOperations) private readonly imports: ImportOperations,
    @Inject(ExportOperations) private readonly exports: ExportOperations,
    @Inject(Nodes) private readonly nodes: Nodes,
  ) {}

  @Route(api.importVectors)
  async import(
    @Param('collection') collection: string,
    @Req() request: FastifyRequest,
    @Res() reply: FastifyReply,
  ): Promise<void> {
    const { caller, options, idempotencyKey, isRetry, lease } = writeCall(request);
    const over = new AbortController();
    reply.raw.once('close', () => over.abort());
    const signal = whileKnown(identityOf(request), over.signal);
    const body = lineBodyOf(request);
    try {
      const call = { caller: { ...caller, signal }, options, idempotencyKey, isRetry, lease };
      const reports = await this.imports.open(collection, { ...body, parse: parseLine }, call);
      const answer = beginLines(request, reply, { packed: false });
      for await (const report of reports)
        if (!(await answer.write(`${JSON.stringify(showReport(report, request))}\n`))) return;
      answer.end();
    } catch (cause) {
      // The status has been sent already, so only a broken connection can show the client that the request has failed.
      if (reply.raw.headersSent) reply.raw.destroy();
      throw cause;
    } finally {
      over.abort();
      body.end();
    }
  }

  @Route(api.exportVectors)
  async export(
    @Param('collection') collection: string,
    @Req() request: FastifyRequest,
    @Res() reply: FastifyReply,
  ): Promise<void> {
    const over = new AbortController();
    reply.raw.once('close', () => over.abort());
    const signal = whileKnown(identityOf(request), over.signal);
    try {
      const { caller, options } = readCall(request);
      const found = await this.exports.open(collection, options, { ...caller, signal });
      const answer = beginLines(request, reply, { packed: true });
      if (request.method === 'HEAD' || (await this.#sendRows(answer, found, request))) answer.end();
    } finally {
      over.abort();
    }
  }

  /** Resolves with false if the client no longer reads. */
  async #sendRows(
    answer: LineAnswer,
    { pages, options: { version } }: OpenExport,
    request: FastifyRequest,
  ): Promise<boolean> {
    const knowsNodes = identityOf(request).rights.has('topology:read');
    const nameOf = knowsNodes ? (number: number) => this.nodes.nameOf(number) : null;
    let rows = 0;
    try {
      for await (const page of pages) {
        const text = page.map((row) => exportLine(row, { version, nameOf })).join('');
        if (!(await answer.write(text))) return false;
        rows += page.length;
      }
    } catch (cause) {
      const error = request.explain(cause);
      request.refusal = error.code;
      return answer.write(lastLine(rows, problemOf(error)));
    }
    return answer.write(lastLine(rows, null));
  }
}

const showReport = (
  { error, errors, ...report }: NamedProgress,
  request: FastifyRequest,
): Result<'importVectors'> => ({
  ...report,
  ...(errors === undefined
    ? {}
    : {
        errors: errors.map((failure) => ({ ...failure, error: problemOf(request.explain(failure.error)) })),
      }),
  ...(error === undefined ? {} : { error: problemOf(request.explain(error)) }),
});
