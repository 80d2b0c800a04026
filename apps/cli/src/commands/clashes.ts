/** The commands for two rows that have the same value in a unique column. */
import { command, group } from '#host/cli/command.ts';
import { flag, required, text } from '#host/cli/options.ts';
import { agoText, counted, fieldsText } from '#host/cli/text.ts';

const list = command({
  use: 'list',
  about: 'List the clashes, oldest first',
  options: { collection: text('collection', 'Only of this collection') },
  examples: ['pgquorum clashes', 'pgquorum clashes list --collection users'],
  run: async ({ collection }, cli) =>
    cli.list(
      await cli.client.clashes.list({ collection }),
      {
        ID: (clash) => clash.id,
        COLLECTION: (clash) => clash.collection,
        INDEX: (clash) => clash.index,
        KEYS: (clash) => clash.keys.join(' and '),
        SINCE: (clash) => agoText(clash.since),
      },
      'no clash',
    ),
});

const show = command({
  use: 'show <id>',
  about: 'Show both rows of a clash',
  examples: ['pgquorum clashes show $ID'],
  run: async ({ id }, cli) => {
    const found = await cli.client.clashes.get(id);
    const { collection, index, since, problem } = found;
    const rows = Object.fromEntries(found.rows.map(({ key, node, row }) => [`row ${key} on ${node}`, row]));
    cli.print(found, fieldsText({ collection, index, since, ...(problem !== null && { problem }), ...rows }));
  },
});

const resolve = command({
  use: 'resolve <id>',
  about: 'Keep one row, and delete the other one on all nodes',
  options: {
    keep: required(text('key', 'The key of the row that stays')),
    merge: flag('Make the rows that refer to the other row refer to this one, instead of deleting them'),
  },
  destroys: true,
  examples: ['pgquorum clashes resolve $ID --keep 21', 'pgquorum clashes resolve $ID --keep 21 --merge'],
  run: async ({ id, keep, merge }, cli) => {
    await cli.confirm(
      merge
        ? `This deletes the other row. The rows that refer to it will refer to row ${keep}.`
        : 'This deletes the other row, and the rows that refer to it. They are kept as conflicts.',
    );
    const done = await cli.client.clashes.resolve(id, { keep, ...(merge && { merge }) });
    cli.print(
      done,
      `row ${done.kept} of ${done.collection} stays, and row ${done.deleted} is deleted: ` +
        `${counted(done.moved, 'reference')} moved, ${counted(done.conflicts, 'row')} kept as conflicts`,
    );
  },
});

export const clashes = group('clashes', 'See the rows that have one unique value, and say which one stays', [
  list,
  show,
  resolve,
]);
