/** Serves the files that scripts/bundle-console.mjs has built, and reports the rights of a caller. */
import { readFile } from 'node:fs/promises';
import { extname, join } from 'node:path';
import { Controller, Inject, Module, Param, Req, Res } from '@nestjs/common';
import type { FastifyReply, FastifyRequest } from 'fastify';
import { api, OperationCatalog, type Result } from '#api/catalog.ts';
import { anonymous } from '#core/platform/access/rights.ts';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import { allows, nobody } from '#host/gateway/access/guard.ts';
import { identityOf } from '#host/gateway/http/call.ts';
import { Route } from '#host/gateway/serving/decorators.ts';

const folder = join(projectRoot, 'dist/console');

/**
 * The Content-Security-Policy: the page runs only its own files, and calls only this gateway. No string can become HTML
 * or a script.
 */
const policy = [
  `default-src 'none'`,
  ...['script', 'style', 'font', 'img', 'connect'].map((kind) => `${kind}-src 'self'`),
  `base-uri 'none'`,
  `form-action 'none'`,
  `frame-ancestors 'none'`,
  `require-trusted-types-for 'script'`,
  `trusted-types 'none'`,
].join('; ');

const types: Readonly<Record<string, string>> = {
  '.js': 'text/javascript; charset=utf-8',
  '.css': 'text/css; charset=utf-8',
  '.svg': 'image/svg+xml',
  '.woff2': 'font/woff2',
};

/** The compressed forms of the console's files, in order of preference. */
const encodings = [
  { name: 'br', ending: '.br', accepted: /\bbr\b(?!;\s*q=0(\.0*)?\s*(,|$))/ },
  { name: 'gzip', ending: '.gz', accepted: /\bgzip\b(?!;\s*q=0(\.0*)?\s*(,|$))/ },
];

const missing = (file: string): PgquorumError =>
  new PgquorumError('route_not_found', `the console has no file ${file.slice(0, 200)}`);

async function read(file: string): Promise<Buffer> {
  try {
    return await readFile(join(folder, file));
  } catch (cause) {
    throw (cause as NodeJS.ErrnoException).code === 'ENOENT' ? missing(file) : cause;
  }
}

@Controller()
class ConsoleController {
  constructor(@Inject(OperationCatalog) private readonly operations: OperationCatalog) {}

  @Route(api.getAccess)
  access(@Req() request: FastifyRequest): Result<'getAccess'> {
    const identity = identityOf(request);
    const { principal, rights } = identity;
    if (identity === nobody) return { needsKey: true, principal: null, operations: [], collections: [] };
    const allowed = (collection: string | null): string[] =>
      this.operations.all.filter((operation) => allows(rights, operation, collection)).map(({ id }) => id);
    return {
      needsKey: principal !== anonymous,
      principal,
      ...(rights.tenant !== null && { tenant: rights.tenant }),
      operations: allowed(null),
      collections: rights.patterns.map((pattern) => ({ pattern, operations: allowed(pattern) })),
    };
  }

  @Route(api.getConsole)
  async page(@Res({ passthrough: true }) reply: FastifyReply): Promise<Buffer> {
    const page = await read('index.html');
    reply.headers({
      'content-type': 'text/html; charset=utf-8',
      'content-security-policy': policy,
      'cross-origin-opener-policy': 'same-origin',
      'referrer-policy': 'no-referrer',
    });
    return page;
  }

  @Route(api.getConsoleAsset)
  async asset(
    @Param('file') file: string,
    @Req() { headers }: FastifyRequest,
    @Res({ passthrough: true }) reply: FastifyReply,
  ): Promise<Buffer> {
    const type = /^[\w-]{1,100}\.\w+$/.test(file) ? types[extname(file)] : undefined;
    if (type === undefined) throw missing(file);
    // A font is compressed already.
    const offered = type.startsWith('font/') ? [] : encodings;
    const encoding = offered.find(({ accepted }) => accepted.test(String(headers['accept-encoding'])));
    const content = await read(`assets/${file}${encoding?.ending ?? ''}`);
    reply.headers({
      'content-type': type,
      // The file may be cached forever, because its name changes with its content.
      'cache-control': 'public, max-age=31536000, immutable',
      vary: 'accept-encoding',
      ...(encoding && { 'content-encoding': encoding.name }),
    });
    return content;
  }
}

@Module({ controllers: [ConsoleController] })
export class ConsoleModule {}
