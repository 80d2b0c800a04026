/**
 * How a collection handles concurrent writes: the `conflicts` part of its definition, as users send it, and the allowed
 * changes of these rules. Pure.
 */
import { z } from 'zod';
import { shellWord } from '../platform/errors/actions.ts';
import { PgquorumError } from '../platform/errors/error.ts';
import { invalid } from '../platform/requests/fields.ts';
import { crdtTypes, type CrdtFields } from '../model/crdt/field.ts';
import { crdtFieldsMax } from '../model/crdt/operation.ts';
import type { MergeRules } from '../model/versioning/merge-columns.ts';

export const strategies = ['lww', 'vector-clock', 'crdt', 'custom'] as const;
export type Strategy = (typeof strategies)[number];

/** What happens automatically if two rows have the same value in a unique column. */
export const clashRules = ['report', 'delete', 'merge'] as const;

/** `conflictRulesSchema` says what each field is. */
export interface ConflictRules {
  readonly strategy: Strategy;
  readonly crdt?: CrdtFields | undefined;
  readonly resolver?: string | undefined;
  readonly cosineTolerance?: number | undefined;
  /** Absent: `report`. */
  readonly clashes?: 'delete' | 'merge' | undefined;
  /** Absent: `report`. */
  readonly lostWrites?: 'accept' | undefined;
  /** Sorted, and never empty. */
  readonly counters?: readonly string[] | undefined;
  /** Absent: `rows`. */
  readonly merge?: 'columns' | undefined;
  readonly together?: readonly (readonly string[])[] | undefined;
}

/** Whether concurrent updates of a row are merged. `mergesSql` is the same in SQL. */
export const mergesColumns = ({ counters, merge }: ConflictRules): boolean =>
  counters !== undefined || merge !== undefined;

/**
 * Each element of `ties` lists the columns of one constraint. Returns null if the collection merges no columns, so that
 * whole rows win or lose.
 */
export function mergeRulesOf(
  rules: ConflictRules,
  { ties, updatedAt }: { readonly ties: readonly (readonly string[])[]; readonly updatedAt: string | null },
): MergeRules | null {
  if (!mergesColumns(rules)) return null;
  const { counters = [], merge, together = [] } = rules;
  return { counters, groups: [...ties, ...together], mergesRows: merge === undefined, updatedAt };
}

/** The number of counters is limited because the trigger passes all of them to one function call. */
const countersMax = 32;
const columnName = z.string().min(1).max(63);

const fieldName = /^[A-Za-z][A-Za-z0-9_-]{0,62}$/;
const resolver = z
  .string()
  .regex(/^sql:[a-z_][a-z0-9_$]{0,62}\.[a-z_][a-z0-9_$]{0,62}$/, 'must be sql:<schema>.<function>');

export const crdtFieldsSchema = z.record(z.string(), z.enum(crdtTypes).meta({ id: 'CrdtType' }));

export const conflictRulesSchema = z
  .strictObject({
    strategy: z.enum(strategies).optional(),
    crdt: crdtFieldsSchema
      .optional()
      .describe('CRDT fields. Concurrent writes to them are merged, instead of one write winning.'),
    resolver: resolver
      .optional()
      .describe('The function of the strategy `custom`, as `sql:<schema>.<function>`.'),
    cosineTolerance: z
      .number()
      .min(0)
      .max(2)
      .optional()
      .describe(
        'If the vector of a losing row is within this cosine distance of the current vector, the conflict is ' +
          'shown as noise.',
      ),
    clashes: z
      .enum(clashRules)
      .optional()
      .describe(
        'If two nodes have accepted one unique value. `report` (default): wait for a call. `delete`: keep the older ' +
          'row, and delete the other one with the rows that refer to it. `merge`: make these refer to the older row.',
      ),
    lostWrites: z
      .enum(['report', 'accept'])
      .optional()
      .describe(
        'If many writes lose a conflict. `report` (default): health reports a problem. `accept`: it only counts them.',
      ),
    counters: z
      .array(columnName)
      .max(countersMax)
      .optional()
      .describe(
        'Columns of an attached table whose concurrent changes add up. The list replaces the former one.',
      ),
    merge: z
      .enum(['rows', 'columns'])
      .optional()
      .describe(
        'For an attached table. `rows` (default): of two concurrent updates, one row wins. `columns`: updates of ' +
          'different columns both stay.',
      ),
    together: z
      .array(z.array(columnName).min(2, 'a group needs at least two columns'))
      .max(100)
      .optional()
      .describe(
        'With `merge: columns`: groups of columns that change as one, such as a text and its embedding.',
      ),
  })
  .meta({ id: 'ConflictRules' });

export type ConflictRulesRequest = z.infer<typeof conflictRulesSchema>;

/** Leaves out fields that are not set, so that equal rules are equal as JSON. */
export function conflictRules(
  request: ConflictRulesRequest | undefined,
  defaultStrategy: Strategy,
): ConflictRules {
  const {
    strategy = defaultStrategy,
    crdt,
    resolver: named,
    cosineTolerance,
    clashes,
    lostWrites,
    counters = [],
    merge,
    together = [],
  } = request ?? {};
  const rules: ConflictRules = {
    strategy,
    ...(crdt === undefined || Object.keys(crdt).length === 0 ? {} : { crdt }),
    ...(named === undefined ? {} : { resolver: named }),
    ...(cosineTolerance === undefined ? {} : { cosineTolerance }),
    ...(clashes === undefined || clashes === 'report' ? {} : { clashes }),
    ...(lostWrites === 'accept' ? { lostWrites } : {}),
    ...(counters.length === 0 ? {} : { counters: [...new Set(counters)].toSorted() }),
    ...(merge === 'columns' ? { merge } : {}),
    ...(together.length === 0 ? {} : { together }),
  };
  checkRules(rules);
  return rules;
}

function checkRules({ strategy, crdt, resolver: named, merge, together }: ConflictRules): void {
  if (together !== undefined && merge === undefined)
    throw invalid('conflicts.together: groups need merge: columns');
  if (Object.keys(crdt ?? {}).length > crdtFieldsMax)
    throw invalid(`conflicts.crdt: must have at most ${crdtFieldsMax} fields`);
  for (const name of Object.keys(crdt ?? {})) {
    if (!fieldName.test(name))
      throw invalid(
        `conflicts.crdt: ${JSON.stringify(name.slice(0, 80))} must be a letter followed by up to 62 letters, ` +
          'digits, _ and -',
      );
    // Every object inherits properties such as `constructor`. A lookup would find them although no such field was
    // declared.
    if (name in Object.prototype)
      throw invalid(
        `conflicts.crdt.${name}: choose another name, because every JavaScript object has a property with this name`,
      );
  }
  if (strategy === 'crdt' && crdt === undefined)
    throw invalid('conflicts.crdt: the strategy crdt needs at least one field with its type');
  if (strategy !== 'crdt' && crdt !== undefined)
    throw invalid('conflicts.crdt: fields need the strategy crdt');
  if (strategy === 'custom' && named === undefined)
    throw new PgquorumError('resolver_missing', 'the strategy custom needs conflicts.resolver');
  if (strategy !== 'custom' && named !== undefined)
    throw invalid('conflicts.resolver: a resolver needs the strategy custom');
}

/**
 * The rules after a change. Settings that the change does not name stay as they are. The type of a CRDT field cannot
 * change, because every node has states of that type.
 */
export function changedRules(before: ConflictRules, change: ConflictRulesRequest): ConflictRules {
  const strategy = change.strategy ?? before.strategy;
  const crdt = change.crdt ?? (strategy === 'crdt' ? before.crdt : undefined);
  for (const [field, type] of Object.entries(crdt ?? {})) {
    const old = before.crdt?.[field];
    if (old !== undefined && old !== type)
      throw new PgquorumError(
        'change_refused',
        `conflicts.crdt.${field}: has the type ${old}, which cannot be changed`,
      );
  }
  return conflictRules(
    {
      strategy,
      crdt: crdt === undefined ? undefined : { ...before.crdt, ...crdt },
      resolver: change.resolver ?? (strategy === 'custom' ? before.resolver : undefined),
      cosineTolerance: change.cosineTolerance ?? before.cosineTolerance,
      clashes: change.clashes ?? before.clashes,
      lostWrites: change.lostWrites ?? before.lostWrites,
      counters: change.counters ?? before.counters?.slice(),
      merge: change.merge ?? before.merge,
      together:
        change.together ?? (change.merge === 'rows' ? [] : before.together?.map((group) => [...group])),
    },
    strategy,
  );
}

/* Advice that proposes counters and merged columns for an attached table. Health and `pgquorum rehearse` print it. */

/** An element of pgquorum.possible_counters. */
export interface PossibleCounter {
  readonly name: string;
  readonly isNullable: boolean;
}

/** Returns null if all columns in `possible` are counters already. */
export function counterAdvice(
  collection: string,
  { counters = [] }: ConflictRules,
  possible: readonly PossibleCounter[],
): string | null {
  const further = possible.filter(({ name }) => !counters.includes(name));
  if (further.length === 0) return null;
  const namesOf = (columns: readonly PossibleCounter[]): string[] => columns.map(({ name }) => name);
  const nullable = namesOf(further.filter(({ isNullable }) => isNullable));
  return (
    `if the application adds to ${namesOf(further).join(', ')}, ` +
    (nullable.length === 0 ? '' : `make ${nullable.join(', ')} not null, and `) +
    `run pgquorum collections change ${shellWord(collection)} --counters ` +
    shellWord([...counters, ...namesOf(further)].join())
  );
}

/** Returns null if the columns merge already. */
export const columnsAdvice = (collection: string, { merge }: ConflictRules): string | null =>
  merge === undefined
    ? `if the application updates different columns of a row, ` +
      `run pgquorum collections change ${shellWord(collection)} ` +
      '--merge-columns on'
    : null;
