/** The gRPC methods about collections. */
import type {
  CollectionOperations,
  CollectionView,
  MeasuredCollectionView,
} from '../operations/collections.ts';
import { showJob } from './job-message.ts';
import {
  given,
  readAttach,
  readDefinition,
  readRules,
  readTextSearch,
  showDefinition,
  type AttachMessage,
  type ConflictRulesMessage,
  type DefinitionMessage,
} from './messages.ts';
import type { CallContext } from './method.ts';

interface DetachMessage {
  readonly name?: string;
  readonly losers?: string;
  readonly waitMs?: number;
  readonly force?: boolean;
}

interface ChangeMessage extends Pick<
  DefinitionMessage,
  'index' | 'metadataIndex' | 'textSearch' | 'consistency' | 'writes'
> {
  readonly name?: string;
  readonly conflicts?: ConflictRulesMessage | null;
}

const showCollection = (collection: CollectionView | MeasuredCollectionView): object => ({
  ...collection,
  definition: showDefinition(collection.definition),
});

export const collectionMethods = (collections: CollectionOperations) => ({
  Put: async (request: { name?: string; definition?: DefinitionMessage | null }, { caller }: CallContext) => {
    const { created, collection } = await collections.put(
      request.name ?? '',
      readDefinition(request.definition),
      caller.principal,
    );
    return { created, collection: showCollection(collection) };
  },
  Get: async (request: { name?: string }) => showCollection(await collections.get(request.name ?? '')),
  Change: async (
    { name = '', conflicts, index, textSearch, ...rest }: ChangeMessage,
    { caller }: CallContext,
  ) => {
    const { collection, job } = await collections.change(
      name,
      given({
        ...rest,
        conflicts: readRules(conflicts),
        index: index ?? undefined,
        textSearch: readTextSearch(textSearch),
      }),
      caller.principal,
    );
    return { ...showCollection(collection), ...(job === null ? {} : { job: showJob(job) }) };
  },
  List: async (_request: object, { identity }: CallContext) => {
    const known = (await collections.list()).filter(({ name }) => identity.rights.knows(name));
    return { items: known.map(showCollection) };
  },
  Delete: async (request: { name?: string }, { caller }: CallContext) => {
    await collections.drop(request.name ?? '', caller.principal);
    return {};
  },
  Ddl: async (
    { name = '', statement = '' }: { name?: string; statement?: string },
    { caller }: CallContext,
  ) => showJob(await collections.ddl(name, { statement }, caller.principal)),
  Attach: async ({ name = '', ...request }: AttachMessage, { caller }: CallContext) => {
    const answer = await collections.attach(name, readAttach(request), caller.principal);
    return 'job' in answer ? { ...answer, job: showJob(answer.job) } : answer;
  },
  Detach: async ({ name = '', losers, waitMs, force }: DetachMessage, { caller }: CallContext) => {
    await collections.detach(name, given({ losers, waitMs, force }), caller.principal);
    return {};
  },
});
