/** The one list of features. Every release has them all, and only tests pass a shorter list. */
import type { Feature } from '#host/feature.ts';
import { attach } from './attach/feature.ts';
import { backup } from './backup/feature.ts';
import { changeStreams } from './change-streams/feature.ts';
import { embedding } from './embedding/feature.ts';
import { importExport } from './import-export/feature.ts';
import { search } from './search/feature.ts';
import { transactions } from './transactions/feature.ts';

export const features: readonly Feature[] = [
  attach,
  backup,
  changeStreams,
  embedding,
  importExport,
  search,
  transactions,
];
