/** The operations of the whole product, as its gateway serves them. */
import { OperationCatalog } from '#api/catalog.ts';
import { features } from '#features/index.ts';
import { loadParts } from '#host/feature.ts';

export const operationCatalog = new OperationCatalog(await loadParts(features, 'contract'));
export const { all: allOperations, services } = operationCatalog;
