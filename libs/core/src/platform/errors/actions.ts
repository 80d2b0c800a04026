/**
 * The steps that health reports and errors can recommend to an operator. Each constructor makes the label, the shell
 * command and the API call of one step from the same arguments, so that they cannot disagree. A test runs each command
 * through the command line, and checks each input against the declaration of its operation. Pure.
 */

export interface Action {
  readonly label: string;
  /** The command line that runs the step in a POSIX shell. */
  readonly command: string;
  /** The id of the API operation that does the same as `command`. Absent if no single API call does that. */
  readonly operation?: string | undefined;
  /** The parameters and the fields of the body of that operation, in one object. */
  readonly input?: Readonly<Record<string, unknown>> | undefined;
  /**
   * True if the step can lose data or decisions of the cluster. A program must then ask the user before it runs the
   * step.
   */
  readonly destroys: boolean;
}

/** Quotes a word for a POSIX shell, if it needs that. */
export const shellWord = (word: string): string =>
  /^[\w.:/-]+$/.test(word) ? word : `'${word.replaceAll("'", String.raw`'\''`)}'`;

const harmless = (label: string, words: string[], operation?: string, input = {}): Action => ({
  label,
  command: ['pgquorum', ...words].map(shellWord).join(' '),
  ...(operation !== undefined && { operation, input }),
  destroys: false,
});

const destroying: typeof harmless = (...step) => ({ ...harmless(...step), destroys: true });

/**
 * The command that resolves a clash. A row key that begins with `-` is attached with `=`, so that it is not parsed as
 * an option.
 */
const keeping = (id: string, key: string): string[] => [
  'clashes',
  'resolve',
  id,
  ...(key.startsWith('-') ? [`--keep=${key}`] : ['--keep', key]),
];

export const actions = {
  status: () => harmless('Check again', ['status'], 'getHealth'),
  doctor: () => harmless('Check the databases', ['doctor']),
  migrate: () => harmless('Update the schema', ['migrate']),
  lag: () => harmless('Show the lag', ['replicas'], 'getLag'),
  throttle: () => harmless('Show the bandwidth limit', ['throttle'], 'getThrottle'),
  leader: () => harmless('Show the leader', ['leader'], 'getLeader'),
  job: (id: string) => harmless('Show the job', ['jobs', 'show', id], 'getJob', { id }),
  backupSchedule: () => harmless('Show the schedule', ['backup', 'schedule'], 'getBackupSchedule'),
  tableTopics: () => harmless('Show the table topics', ['topics'], 'listTableTopics'),
  writer: () => harmless('Show the writer', ['writer'], 'getWriter'),
  letWriterMove: () =>
    destroying('Accept late commits', ['writer', 'failover', 'move'], 'setWriterFailover', {
      failover: 'move',
    }),
  lateTransactions: () => harmless('Show the late transactions', ['writer', 'late'], 'listLateTransactions'),
  dismissLate: () => destroying('Dismiss them', ['writer', 'late', 'dismiss'], 'dismissLateTransactions', {}),
  writers: (collection: string) =>
    harmless('Show the writers', ['writers', collection], 'listWriters', { collection }),
  collection: (name: string) =>
    harmless(`Show ${name}`, ['collections', 'show', name], 'getCollection', { name }),
  useHnsw: (name: string) =>
    harmless(
      `Give ${name} the index hnsw`,
      ['collections', 'change', name, '--index', 'hnsw'],
      'changeCollection',
      {
        name,
        index: { type: 'hnsw' },
      },
    ),
  attach: (name: string, table: string) =>
    harmless(`Attach ${table} again`, ['attach', table, '--as', name], 'attachTable', { name, table }),
  replicateTable: (schema: string, table: string) =>
    harmless(`Replicate ${table}`, ['attach', table, '--fix'], 'attachSchemas', {
      schemas: [schema],
      tables: [table],
      fix: true,
    }),
  replicateAllRows: (schema: string, table: string) =>
    harmless(
      `Replicate ${table} with all rows`,
      ['attach', table, '--fix', '--merge', 'all'],
      'attachSchemas',
      {
        schemas: [schema],
        tables: [table],
        fix: true,
        merge: 'all',
      },
    ),
  replicateRowsOf: (schema: string, table: string, node: string) =>
    destroying(
      `Replicate ${table} with the rows of ${node}`,
      ['attach', table, '--fix', '--merge', `only:${node}`],
      'attachSchemas',
      { schemas: [schema], tables: [table], fix: true, merge: `only:${node}` },
    ),
  keepLocal: (table: string) =>
    harmless(`Keep ${table} local`, ['keep-local', table], 'declareLocal', { tables: [table] }),
  schemaChanges: () => harmless('Show the schema changes', ['schema-changes'], 'getSchemaChanges'),
  conflicts: (collection: string) =>
    harmless('Show the conflicts', ['conflicts', 'list', '--collection', collection], 'listConflicts', {
      collection,
    }),
  deadLetters: () => harmless('Show the dead letters', ['dead-letters', 'list'], 'listDeadLetters'),
  replay: (id: string) =>
    harmless('Replay the oldest', ['dead-letters', 'replay', id], 'replayDeadLetter', { id }),
  clash: (id: string) => harmless('Show the clash', ['clashes', 'show', id], 'getClash', { id }),
  keepRow: (id: string, keep: string) =>
    destroying(`Keep only row ${keep}`, keeping(id, keep), 'resolveClash', { id, keep }),
  mergeRows: (id: string, keep: string) =>
    destroying(`Merge into row ${keep}`, [...keeping(id, keep), '--merge'], 'resolveClash', {
      id,
      keep,
      merge: true,
    }),
  transactions: () => harmless('Show the transactions', ['transactions'], 'listTransactions'),
  resolveTransaction: (id: string) =>
    harmless('Resolve the transaction', ['transactions', 'resolve', id], 'resolveTransaction', {
      transaction: id,
    }),
  compare: (collection: string) =>
    harmless('Compare the nodes', ['verify', collection, '--deep'], 'verify', { collection, deep: true }),
  merge: (collection: string) =>
    harmless(`Repair ${collection}`, ['verify', collection, '--repair', 'merge'], 'verify', {
      collection,
      repair: 'merge',
    }),
  prefer: (collection: string, node: string) =>
    destroying(`Keep the rows of ${node}`, ['verify', collection, '--repair', `prefer:${node}`], 'verify', {
      collection,
      repair: `prefer:${node}`,
    }),
  startNode: (node: string) =>
    harmless(`Start ${node}`, ['nodes', 'start', node], 'startEmbeddedNode', { node }),
  removeNode: (node: string) =>
    destroying(`Remove ${node}`, ['nodes', 'remove', node], 'removeReplica', { node }),
  declareLost: (node: string) =>
    destroying(`Declare ${node} lost`, ['nodes', 'remove', node, '--lost'], 'removeReplica', {
      node,
      lost: true,
    }),
  removeWitness: (name: string) =>
    destroying(`Remove witness ${name}`, ['nodes', 'remove', name], 'removeWitness', { name }),
  resume: () => destroying('Go on without the missing voters', ['resume'], 'resumeVoters'),
} satisfies Record<string, (...names: string[]) => Action>;

/** The next step: a sentence for people, and the actions that it names. */
export interface Advice {
  readonly next: string;
  readonly actions?: readonly Action[] | undefined;
}

/**
 * A tagged template in which each action is replaced by its command. The advice collects the actions of all its parts.
 */
export function advise(
  texts: TemplateStringsArray,
  ...parts: (string | Action | Advice)[]
): Required<Advice> {
  const inner = parts.map((part): Advice => {
    if (typeof part === 'string') return { next: part };
    return 'command' in part ? { next: part.command, actions: [part] } : part;
  });
  // A template may continue on the next line of the source.
  const raw = texts.map((text) => text.replaceAll(/\n\s*/g, ' '));
  return {
    next: String.raw({ raw }, ...inner.map(({ next }) => next)),
    actions: inner.flatMap((part) => part.actions ?? []),
  };
}

/** The actions to offer, without duplicates. The first one never destroys anything, so it is always safe to run. */
export function offered(named: readonly Action[] = []): Action[] {
  const all = [...new Map(named.map((action) => [action.command, action])).values()];
  const safe = all.filter(({ destroys }) => !destroys);
  return [...(safe.length > 0 ? safe : [actions.status()]), ...all.filter(({ destroys }) => destroys)];
}
