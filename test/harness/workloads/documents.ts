/**
 * Clients put and delete one document at the same time, and repeat each request until it is acknowledged. In the end,
 * the document must be one of its versions: nobody writes it once more to repair it.
 */
import { expect } from '@jest/globals';
import { patient, surely, type Workload } from '../run.ts';

interface Passage {
  readonly text: string;
  readonly position: number;
  readonly version: number;
}

export const documents: Workload = async (run) => {
  const collection = 'manuals';
  const source = 'terms';
  await run.create(collection, { replicationFactor: 3, textSearch: { field: 'text' } });
  /** The passages of each version. A delete is a version without any. */
  const versions: Passage[][] = [];

  return {
    pauseMs: 3000,
    steps: {
      // Versions share some passages, so a put writes, moves and removes rows.
      'overlapping puts of a document': async ({ api, choice }) => {
        const write = (): Promise<unknown> => {
          const version = versions.length;
          const pages = choice.some(['a', 'b', 'c', 'd', `new ${version}`], choice.below(5));
          versions.push(pages.map((text, position) => ({ text, position, version })));
          const body = { source, text: pages.join('\f'), format: 'text', metadata: { version } } as const;
          return surely('a document is written', () =>
            pages.length === 0
              ? api.documents.delete(collection, { source, ...patient })
              : api.documents.put(collection, body, patient),
          );
        };
        await Promise.all([write(), write()]);
        return true;
      },
    },
    check: async () => {
      const stored: Passage[] = [];
      for await (const { metadata } of run.client().api.vectors.all(collection, { include: ['metadata'] })) {
        const { text, position, version } = metadata as Passage;
        stored.push({ text, position, version });
      }
      expect(versions).toContainEqual(stored.toSorted((a, b) => a.position - b.position));
    },
  };
};
