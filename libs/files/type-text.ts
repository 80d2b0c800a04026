/** This is a file of its own because the command line loads it at each start. */
import type { CollectionDefinition } from '../client/types.ts';

/** The type of a collection's vectors, as people read it. An attached table may have none, or of any length. */
export const typeText = ({ vectorType, dimension, attached }: CollectionDefinition): string =>
  attached?.embedding === null ? 'no vectors' : dimension === 0 ? vectorType : `${vectorType}(${dimension})`;
