/** Serves searches over gRPC. Messages are converted to the HTTP form, so that both share their checks. */
import { Controller, Inject } from '@nestjs/common';
import {
  given,
  readEmbedding,
  showEmbedding,
  showVersion,
  type EmbeddingMessage,
} from '#api/own-messages.ts';
import { readJson, type SentJson } from '#api/wire.ts';
import { isPgquorumError } from '#core/platform/errors/error.ts';
import { invalid } from '#core/platform/requests/fields.ts';
import { writeJson } from '#core/platform/requests/json-text.ts';
import { mapInSlices, TimeSlice } from '#core/platform/event-loop/time-slices.ts';
import type { CallContext } from '#host/gateway/grpc/call.ts';
import { showItemError } from '#host/gateway/grpc/messages.ts';
import { Rpc } from '#host/gateway/serving/decorators.ts';
import { api } from '../contract.ts';
import { SearchOperations } from './searches.ts';
import type { SearchResult } from '../queries/result.ts';

@Controller()
export class SearchGrpcController {
  constructor(@Inject(SearchOperations) private readonly searches: SearchOperations) {}

  @Rpc(api.search)
  async search(
    { collection = '', ...request }: SearchMessage,
    { caller, timeoutMs }: CallContext,
  ): Promise<object> {
    return showFound(
      await this.searches.search(collection, readSearch(request), { caller, options: given({ timeoutMs }) }),
    );
  }

  @Rpc(api.searchBatch)
  async searchAll(
    { collection = '', searches = [] }: { collection?: string; searches?: readonly SearchMessage[] },
    { caller, timeoutMs }: CallContext,
  ): Promise<object> {
    const body = searches.map(({ collection: other = '', ...search }, at) => {
      if (other !== '' && other !== collection)
        throw invalid(`searches.${at}.collection: must be the collection that the request names`);
      return readSearch(search, `searches.${at}.`);
    });
    const outcomes = await this.searches.searchAll(
      collection,
      { searches: body },
      { caller, options: given({ timeoutMs }) },
    );
    const results: object[] = [];
    const slice = new TimeSlice();
    for (const outcome of outcomes) {
      if (slice.isOver) await slice.next();
      results.push(
        isPgquorumError(outcome) ? { error: showItemError(outcome) } : { found: await showFound(outcome) },
      );
    }
    return { results };
  }
}

interface SearchMessage {
  readonly collection?: string;
  readonly embedding?: EmbeddingMessage | null;
  readonly id?: string;
  readonly k?: number;
  readonly filterJson?: SentJson;
  readonly exact?: boolean;
  readonly recall?: number;
  readonly efSearch?: number;
  readonly probes?: number;
  readonly candidates?: number;
  readonly include?: readonly string[];
  readonly fields?: readonly string[];
  readonly maxDistance?: number;
  readonly consistency?: string;
  readonly allowPartial?: boolean;
  readonly token?: string;
  readonly text?: string;
  readonly textMatch?: string;
  readonly textWeight?: number;
  readonly offset?: number;
  readonly groupBy?: { readonly field?: string; readonly size?: number };
  readonly rerank?: object;
  readonly explain?: boolean;
}

/** Converts a search to the HTTP form. `path` is the position of the message in the request, for error messages. */
function readSearch(message: Omit<SearchMessage, 'collection'>, path = ''): object {
  const { embedding, filterJson, include = [], fields = [], ...rest } = message;
  return given({
    ...rest,
    ...(embedding === undefined || embedding === null ? {} : { embedding: readEmbedding(embedding) }),
    filter: readJson(`${path}filter_json`, filterJson),
    include: include.length === 0 ? undefined : include,
    fields: fields.length === 0 ? undefined : fields,
  });
}

const showFound = async ({ matches, explain, ...found }: SearchResult): Promise<object> => ({
  ...found,
  ...(explain === undefined
    ? {}
    : {
        explain: explain.map(({ rowsMatching, ...how }) => ({
          ...how,
          ...(rowsMatching === null ? {} : { rowsMatching }),
        })),
      }),
  matches: await mapInSlices(matches, ({ embedding, metadata, columns, version, crdt, group, ...match }) => ({
    ...match,
    distance: match.distance ?? NaN,
    ...(group === undefined ? {} : { groupJson: group.text }),
    ...(embedding === undefined ? {} : { embedding: showEmbedding(embedding.parse()) }),
    ...(metadata === undefined ? {} : { metadataJson: writeJson(metadata) }),
    ...(columns === undefined ? {} : { columnsJson: columns.text }),
    ...(version === undefined ? {} : { version: showVersion(version) }),
    ...(crdt === undefined ? {} : { crdtJson: JSON.stringify(crdt) }),
  })),
});
