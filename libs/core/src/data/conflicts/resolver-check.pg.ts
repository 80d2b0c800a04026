/**
 * Refuses a collection whose custom resolver does not exist. A SQL function must exist on every node, a module in the
 * folder of this process.
 */
import { PgquorumError } from '../../platform/errors/error.ts';
import type { DefinitionCheck } from '../../schema/create/change.pg.ts';
import { readFunction } from './resolver-function.pg.ts';
import { readModule } from './resolver-modules.ts';
import { parseResolverName } from './resolver.ts';

export const resolverCheck =
  (folder: string | undefined): DefinitionCheck =>
  async (client, { conflicts }) => {
    if (conflicts.resolver === undefined) return;
    const name = parseResolverName(conflicts.resolver);
    const found =
      name.kind === 'module' ? await readModule(folder, name.file) : await readFunction(client, name);
    if ('missing' in found) throw new PgquorumError('resolver_missing', found.missing);
  };
