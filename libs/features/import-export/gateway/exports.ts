/** Exports of collections. A gateway serves a limited number at once. When it stops, they end with an error. */
import type { OnModuleDestroy } from '@nestjs/common';
import type { CollectionDirectory } from '#core/ddl/index.pg.ts';
import type { Exporter } from '../exports/exporter.pg.ts';
import type { PageRow } from '#core/rows/index.pg.ts';
import { checkTokenOf, checkTokenTenant, defaultTimeoutMs, storedIds } from '#core/quorum/index.ts';
import { parseExportOptions, type ExportOptions } from '../exports/line.ts';
import { parseRowFilter, plainRow } from '#core/rows/index.ts';
import { deadlineIn } from '#core/postgres/deadline.ts';
import { endOf, OpenStreams, type StreamCaller } from '#host/gateway/serving/open-streams.ts';

const exportsMax = 16;

export interface OpenExport {
  readonly options: ExportOptions;
  /** The pages of rows. The generator throws if it cannot deliver all rows. */
  readonly pages: AsyncGenerator<readonly PageRow[], void>;
  /** Aborts when the client has disconnected or the gateway stops. */
  readonly signal: AbortSignal;
}

export class ExportOperations implements OnModuleDestroy {
  readonly #directory: CollectionDirectory;
  readonly #exporter: Exporter;
  readonly #open = new OpenStreams({ of: 'exports', max: exportsMax });

  constructor({ directory, exporter }: { directory: CollectionDirectory; exporter: Exporter }) {
    this.#directory = directory;
    this.#exporter = exporter;
  }

  /** Throws if something is wrong with the request. */
  open(name: string, query: Readonly<Record<string, unknown>>, caller: StreamCaller): Promise<OpenExport> {
    const { tenant } = caller;
    return this.#open.open(caller, async (signal) => {
      const options = parseExportOptions(query);
      const collection = await this.#directory.get(name, deadlineIn(defaultTimeoutMs, signal));
      const after = options.after === null ? null : storedIds(collection, tenant)(options.after);
      if (options.token !== null) checkTokenOf(options.token, name);
      checkTokenTenant(options.token, tenant);
      const filter = parseRowFilter(collection, options.filter, tenant);
      this.#exporter.checkLive(collection);
      const pages = untilEnd(
        this.#exporter.pages(collection, { ...options, after, filter, signal, caller }),
        tenant,
        signal,
      );
      return { options, pages, signal };
    });
  }

  onModuleDestroy(): void {
    this.#open.end();
  }
}

/**
 * Yields the pages. After the signal has aborted, throws the reason for the abort, not the error that the abort caused.
 */
async function* untilEnd(
  pages: OpenExport['pages'],
  tenant: string | null,
  signal: AbortSignal,
): OpenExport['pages'] {
  try {
    for await (const page of pages) {
      if (signal.aborted) throw endOf(signal);
      yield page.map((row) => plainRow(tenant, row));
    }
  } catch (cause) {
    throw signal.aborted ? endOf(signal) : cause;
  }
}
