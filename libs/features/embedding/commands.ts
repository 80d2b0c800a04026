import { extension, type Catalog } from '#host/cli/command.ts';
import { documents } from './cli/documents.ts';
import { embed, embedders, reembed } from './cli/embedders.ts';

export const commands: Catalog = {
  Data: [documents, extension('collections', [embed, reembed, embedders])],
};
