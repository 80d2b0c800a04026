/** The commands for writes that have lost a conflict, and for changes that a node could not apply. */
import { wallClockMs } from '#core/platform/runtime.ts';
import type { BulkDecisionJob } from '#core/conflicts/index.pg.ts';
import { pairsOf, type Row } from '#core/conflicts/records/differences.ts';
import type { Conflict, ConflictSelection } from '../../../../libs/client/index.ts';
import type { Cli } from '#host/cli/cli.ts';
import { command, group } from '#host/cli/command.ts';
import { exitCodes, usageError } from '#host/cli/exit.ts';
import { choice, flag, option, pageOptions, readDuration, text, type Given } from '#host/cli/options.ts';
import { agoText, counted, fieldsText, yellow } from '#host/cli/text.ts';
import { embedding } from '#host/cli/shared-options.ts';
import { metadata } from './vectors.ts';

/** An option for a point in time. A duration means "that long ago". Other texts go to the gateway unchanged. */
const moment = (about: string) =>
  option('time', about, (time) =>
    /^[\d.]+[a-z]+$/.test(time) ? new Date(wallClockMs() - readDuration(time)).toISOString() : time,
  );

const filters = {
  collection: text('collection', 'Only of this collection'),
  key: text('id', 'Only of this row'),
  origin: text('node', 'Only writes that this node has accepted'),
  since: moment('Only those found since then: 2h, or 2026-01-31T12:00:00Z'),
  until: moment('Only those found before then'),
};
const selecting = {
  ...filters,
  origin: text('node', 'Only those whose losing write this node has accepted'),
  state: choice('Only in this state', ['open', 'superseded', 'resolved', 'restored']),
  kind: text('kind', 'Only of this kind, such as update-delete'),
};

const selectionOf = ({ collection, key, origin, since, until, state, kind }: Given<typeof selecting>) =>
  ({ collection, key, origin, since, until, state, kind }) as Partial<ConflictSelection>;

const list = command({
  use: 'list',
  about: 'List conflicts, newest first',
  options: { ...selecting, ...pageOptions },
  examples: ['pgquorum conflicts', 'pgquorum conflicts list --collection docs --state open --since 2h'],
  run: async (args, cli) =>
    cli.list(
      await cli.client.conflicts.list({ ...selectionOf(args), limit: args.limit, cursor: args.cursor }),
      {
        ID: (conflict) => conflict.id,
        COLLECTION: (conflict) => conflict.collection,
        KEY: (conflict) => conflict.key,
        KIND: (conflict) => conflict.kind,
        STATE: (conflict) => conflict.state,
        LOSER: (conflict) => conflict.loser.version.origin,
        FOUND: (conflict) => agoText(conflict.foundAt),
      },
      'no conflict',
    ),
});

function comparedText({ loser, current }: Conflict, cli: Cli): string {
  const isHidden = current?.deleted === false && current.row === undefined;
  return cli.table(
    pairsOf(loser.row as Row | null, (current?.row ?? null) as Row | null),
    {
      FIELD: (pair) => (isHidden || pair.loser === pair.winner ? `  ${pair.name}` : yellow(`* ${pair.name}`)),
      LOSER: (pair) => pair.loser,
      'CURRENT ROW': (pair) => (isHidden ? '(needs vectors:read)' : pair.winner),
    },
    'Both writes were deletes.',
  );
}

const show = command({
  use: 'show <id>',
  about: 'Show the losing row beside the current one',
  examples: ['pgquorum conflicts show $ID'],
  run: async ({ id }, cli) => {
    const found = await cli.client.conflicts.get(id);
    const { loser, winner } = found;
    const fields = fieldsText({
      row: `${found.key} of ${found.collection}`,
      conflict: `${found.kind}, ${found.state}, found at ${found.foundAt}`,
      loser: `${loser.deleted ? 'a delete' : 'a write'} on ${loser.version.origin}, version ${loser.version.text}`,
      winner: `on ${winner.origin}, version ${winner.text}`,
      why: `${found.decidedBy}: ${found.reason}`,
      resolver: found.attempt?.error,
    });
    cli.print(found, cli.options.json ? '' : `${fields}\n\n${comparedText(found, cli)}`);
  },
});

/** Returns the filter that selects several conflicts, or null if the user gave the id of a single conflict. */
function manyOf(args: Given<typeof selecting> & { readonly id?: string }): ConflictSelection | null {
  const selection = selectionOf(args);
  if (args.id !== undefined && Object.values(selection).every((value) => value === undefined)) return null;
  if (args.id !== undefined || selection.collection === undefined)
    throw usageError('give the id of one conflict, or select conflicts with --collection');
  return { ...selection, collection: selection.collection };
}

async function decideMany(
  action: 'restore' | 'resolve',
  selection: ConflictSelection,
  cli: Cli,
): Promise<number> {
  const { client } = cli;
  if (cli.options.yes !== true) {
    const { total } = await client.conflicts.count({ ...selection, state: selection.state ?? 'open' });
    const effect = action === 'restore' ? 'their losers replace the current rows' : 'the current rows stay';
    await cli.confirm(`This ${action}s ${counted(total, 'conflict')} of ${selection.collection}: ${effect}.`);
  }
  const started = await (action === 'restore'
    ? client.conflicts.restoreMany(selection)
    : client.conflicts.resolveMany(selection));
  const done = await cli.follow<BulkDecisionJob['result']>(started);
  for (const refusal of done.listed) cli.warn(`refused: ${JSON.stringify(refusal)}`);
  cli.print(
    done,
    `${action}d ${counted(done.decided, 'conflict')}${done.refused === 0 ? '' : `, ${done.refused} refused`}`,
  );
  return done.refused === 0 ? exitCodes.done : exitCodes.failed;
}

const restore = command({
  use: 'restore [id]',
  about: 'Write the losing row again, for one conflict or for all that match',
  details:
    'The row that it replaces is kept as a conflict record. Without --state, it selects open conflicts.',
  options: selecting,
  destroys: true,
  startsJob: true,
  examples: ['pgquorum conflicts restore $ID', 'pgquorum conflicts restore --collection docs --origin n1'],
  run: async (args, cli) => {
    const selection = manyOf(args);
    if (selection !== null) return decideMany('restore', selection, cli);
    const done = await cli.client.conflicts.restore(args.id!);
    const undo = done.replaced === null ? '' : `\nTo undo this: pgquorum conflicts restore ${done.replaced}`;
    return cli.print(done, `${done.key} of ${done.collection} is restored${undo}`);
  },
});

const resolve = command({
  use: 'resolve [id]',
  about: 'Close the conflicts of one row, or all that match',
  details: 'The current row stays, unless you give new values for one conflict.',
  options: { metadata, embedding, delete: flag('Delete the row'), ...selecting },
  destroys: true,
  startsJob: true,
  examples: [
    `pgquorum conflicts resolve $ID --metadata '{"title": "Both"}'`,
    'pgquorum conflicts resolve --collection docs',
  ],
  run: async (args, cli) => {
    const selection = manyOf(args);
    const resolution = {
      metadata: args.metadata,
      embedding: args.embedding,
      deleted: args.delete || undefined,
    };
    if (selection !== null && Object.values(resolution).some((value) => value !== undefined))
      throw usageError('--metadata, --embedding and --delete need the id of one conflict');
    if (selection !== null) return decideMany('resolve', selection, cli);
    const done = await cli.client.conflicts.resolve(args.id!, resolution);
    return cli.print(
      done,
      `resolved ${counted(done.resolved.length, 'conflict')} of ${done.key} in ${done.collection}`,
    );
  },
});

export const conflicts = group('conflicts', 'See the writes that have lost, and restore or resolve them', [
  list,
  show,
  restore,
  resolve,
]);

const listLetters = command({
  use: 'list',
  about: 'List the dead letters, newest first',
  options: {
    node: text('node', 'Only those that this node has refused'),
    ...filters,
    sqlstate: text('code', 'Only with this SQLSTATE, or its class'),
    ...pageOptions,
  },
  examples: ['pgquorum dead-letters', 'pgquorum dead-letters list --node n2 --collection docs'],
  run: async ({ node, collection, key, origin, since, until, sqlstate, limit, cursor }, cli) =>
    cli.list(
      await cli.client.deadLetters.list({
        node,
        collection,
        key,
        origin,
        since,
        until,
        sqlstate,
        limit,
        cursor,
      }),
      {
        ID: (letter) => letter.id,
        EDGE: (letter) => `${letter.origin} to ${letter.node}`,
        COLLECTION: (letter) => letter.collection,
        KEY: (letter) => letter.key,
        SINCE: (letter) => agoText(letter.at),
        REASON: (letter) => letter.message,
      },
      'no dead letter',
    ),
});

const showLetter = command({
  use: 'show <id>',
  about: 'Show a dead letter with its change',
  examples: ['pgquorum dead-letters show $ID'],
  run: async ({ id }, cli) => {
    const found = await cli.client.deadLetters.get(id);
    const fields = fieldsText({
      row: `${found.key} of ${found.collection}`,
      edge: `${found.origin} to ${found.node}`,
      reason: `${found.message} (${found.sqlstate ?? found.code})`,
      since: found.at,
      'failed replays': found.tries,
      change: found.payload,
    });
    cli.print(found, fields);
  },
});

const outcomes = { written: 'is written', seen: 'was newer already', conflict: 'has a conflict record now' };

const replay = command({
  use: 'replay <id>',
  about: 'Apply the change again, after you have removed the reason',
  examples: ['pgquorum dead-letters replay $ID'],
  run: async ({ id }, cli) => {
    const done = await cli.client.deadLetters.replay(id);
    cli.print(done, `${done.key} of ${done.collection} ${outcomes[done.outcome]} on ${done.node}`);
  },
});

const discard = command({
  use: 'discard <id>',
  about: 'Give the change up',
  destroys: true,
  examples: ['pgquorum dead-letters discard $ID'],
  run: async ({ id }, cli) => {
    const { key, collection, node } = await cli.client.deadLetters.get(id);
    await cli.confirm(`Node ${node} will not get this change of ${key} in ${collection}.`);
    await cli.client.deadLetters.discard(id);
    cli.print({ discarded: id }, `dead letter ${id} is discarded`);
  },
});

export const deadLetters = group(
  'dead-letters',
  'See the changes that a node could not apply, and replay or discard them',
  [listLetters, showLetter, replay, discard],
);
