/** The commands for the documents of a collection. `pgquorum import` writes them. */
import { command, group } from '#host/cli/command.ts';
import { CommandError } from '#host/cli/exit.ts';
import { pageOptions, text, waitOptions, waitsOf } from '#host/cli/options.ts';
import { counted, oneLine } from '#host/cli/text.ts';

const list = command({
  use: 'list <collection>',
  about: 'List documents, with the numbers of their passages',
  options: { prefix: text('text', 'Only sources that begin with this'), ...pageOptions },
  examples: ['pgquorum documents list docs --prefix manual/'],
  run: async ({ collection, prefix, limit, cursor }, cli) => {
    cli.list(
      await cli.client.documents.list(collection, { prefix, limit, cursor }),
      { SOURCE: (document) => document.source, PASSAGES: (document) => document.passages },
      'there is no such document',
    );
  },
});

const remove = command({
  use: 'delete <collection> <source>',
  about: 'Remove the passages of a document',
  options: waitOptions,
  examples: ['pgquorum documents delete docs manual/backup.html'],
  run: async ({ collection, source, ...args }, cli) => {
    const answer = await cli.client.documents.delete(collection, { source, ...waitsOf(args) });
    if (answer.removed === 0)
      throw new CommandError('document_not_found', oneLine(`${collection} has no document ${source}`), {
        hint: `pgquorum documents list ${collection} lists all.`,
      });
    cli.print(answer, oneLine(`removed ${counted(answer.removed, 'passage')} of ${source}`));
  },
});

export const documents = group('documents', 'List and delete imported documents', [list, remove]);
