/**
 * Hides nodes from callers without `topology:read`: removes the fields that name nodes from answers, and replaces node
 * names in messages. guard.ts separately denies these callers the routes about nodes.
 *
 * Tenants may not list aliases. So the names of the collections behind aliases are also hidden in messages for tenants.
 */
import { nodeFields } from '#api/schemas.ts';
import { offered, type Action } from '#core/platform/errors/actions.ts';
import { PgquorumError } from '#core/platform/errors/error.ts';
import type { Identity } from './identity.ts';

const seesNodes = ({ rights }: Identity): boolean => rights.has('topology:read');
const mayOf = (identity: Identity): boolean => seesNodes(identity) && identity.rights.tenant === null;

/**
 * The fields of an answer that are searched recursively for node names. pgquorum creates their content; data of callers
 * is never searched.
 */
const containers: ReadonlySet<string> = new Set([
  'results',
  'items',
  'matches',
  'vectors',
  'written',
  'errors',
  'siblings',
  'version',
  'operation',
  'winner',
  'loser',
  'current',
  'attempt',
  'receipt',
  'receipts',
  'job',
  'error',
  'refusals',
]);
/** The fields that contain messages for people. Node names in these messages are replaced. */
const texts: ReadonlySet<string> = new Set(['detail', 'reason', 'problem', 'message', 'what', 'why', 'next']);
const textLists: ReadonlySet<string> = new Set(['unavailable', 'problems', 'reasons', 'warnings']);

type Fields = Readonly<Record<string, unknown>>;

/** Leaves out the suggested actions whose command names a node. With the name hidden, the command could not be run. */
const withoutNodes = (actions: readonly Action[], hide: (text: string) => string): Action[] =>
  offered(actions.filter(({ command }) => hide(command) === command));

/** The fields that name nodes in the report that compares the rows of a table. */
interface RowReport {
  readonly nodes: readonly { readonly node: string }[];
  readonly samples: readonly { key: string; nodes: readonly string[]; winner: string }[];
}

const isRowReport = (value: unknown): value is RowReport =>
  typeof value === 'object' && value !== null && 'samples' in value;

/**
 * Hides the node names in the report that compares the rows of a table before it is attached. The entries for the nodes
 * stay, because their row counts show what merging the rows would do.
 */
const withHiddenNames = (report: RowReport, hide: (text: string) => string): RowReport => ({
  ...report,
  nodes: report.nodes.map((nodeReport) => ({ ...nodeReport, node: hide(nodeReport.node) })),
  samples: report.samples.map(({ key, nodes, winner }) => ({
    key,
    nodes: nodes.map(hide),
    winner: hide(winner),
  })),
});

/**
 * A collection name is hidden only after one of these words, because the name may be a common word such as `vector`.
 * `constraint` is included because constraint names begin with the name of their table.
 */
const beforeCollection = String.raw`\b(?:collection|table|relation|constraint|of|on|in|shard:) ["']?(?:\w+\.)?`;

interface Hiding {
  readonly nodes: boolean;
  readonly text: (text: string) => string;
}

export class TopologyGate {
  readonly #nodeNames: () => readonly string[];
  readonly #aliased: () => readonly string[];

  /** `nodeNames` returns the current names of the nodes, and `aliased` those of the collections that have an alias. */
  constructor(nodeNames: () => readonly string[], aliased: () => readonly string[]) {
    this.#nodeNames = nodeNames;
    this.#aliased = aliased;
  }

  /** Returns the answer as the caller may see it. */
  show<T>(answer: T, identity: Identity): T {
    if (mayOf(identity) || typeof answer !== 'object' || answer === null) return answer;
    return this.#without(answer as Fields, this.#hidden(identity)) as T;
  }

  showError(error: PgquorumError, identity: Identity): PgquorumError {
    if (mayOf(identity)) return error;
    const hide = this.#hidden(identity);
    return new PgquorumError(error.code, hide.text(error.detail), {
      cause: error,
      extra: this.#without(error.extra, hide),
    });
  }

  #without(fields: Fields, hide: Hiding): Record<string, unknown> {
    const shown: Record<string, unknown> = {};
    for (const [name, value] of Object.entries(fields)) {
      if (hide.nodes && nodeFields.has(name)) continue;
      // In the answer of attach, `created` is a list of nodes, and is removed. Elsewhere it is a boolean, and stays.
      if (name === 'created' && Array.isArray(value)) continue;
      if (name === 'actions') shown[name] = withoutNodes(value as Action[], hide.text);
      else if (name === 'rows' && isRowReport(value)) shown[name] = withHiddenNames(value, hide.text);
      else if (containers.has(name)) shown[name] = this.#inside(value, hide);
      else if (texts.has(name) && typeof value === 'string') shown[name] = hide.text(value);
      else if (textLists.has(name) && Array.isArray(value))
        shown[name] = value.map((element) =>
          typeof element === 'string' ? hide.text(element) : this.#inside(element, hide),
        );
      else shown[name] = value;
    }
    return shown;
  }

  #inside(value: unknown, hide: Hiding): unknown {
    if (Array.isArray(value)) return value.map((element) => this.#inside(element, hide));
    if (typeof value !== 'object' || value === null) return value;
    return this.#without(value as Fields, hide);
  }

  #hidden(identity: Identity): Hiding {
    const nodes = !seesNodes(identity);
    const text = (original: string): string => {
      const names = nodes ? this.#nodeNames().join('|') : '';
      const aliased = identity.rights.tenant === null ? '' : this.#aliased().join('|');
      const patterns = [
        names && `(?<![\\w-])(?:${names})(?![\\w-])`,
        aliased && `(?<=${beforeCollection})(?:${aliased})(?![a-z0-9])`,
      ].filter((pattern) => pattern !== '');
      return patterns.length === 0
        ? original
        : original.replaceAll(new RegExp(patterns.join('|'), 'g'), '(hidden)');
    };
    return { nodes, text };
  }
}
