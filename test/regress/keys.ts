/**
 * Gives the tables of a script a primary key, so that their rows are replicated. Few tables of the suites have one. The
 * plain Postgres plays the same changed script, so a statement that the new column breaks fails on both sides. Pure.
 */
import type { Step } from './steps.ts';

/** pgquorum does not change the step of a sequence that cycles, so both sides draw the same keys. */
const sequence: Step = { line: 0, kind: 'setup', text: 'create sequence added_keys cycle;' };
const column = `added_key bigint not null default nextval('public.added_keys')`;

/** Returns undefined if no table of the script can get a key. */
export function withKeys(steps: readonly Step[]): Step[] | undefined {
  const script = steps.map(({ text }) => text).join('\n');
  // Postgres refuses to prepare a transaction with a temporary table. If it succeeded, its locks would stay forever.
  const preparesTransactions = /\bprepare\s+transaction\b/i.test(script);
  /** The original columns of the changed tables, because the input of `copy` lacks the new one. */
  const columnsOf = new Map<string, readonly string[]>();
  const changed = steps.map((step) => {
    if (step.kind !== 'statement') return step;
    const [copy, copied] = /^copy\s+([\w.]+)(?=\s+from\b)/i.exec(step.text) ?? [];
    const columns = columnsOf.get(copied?.toLowerCase() ?? '');
    if (columns !== undefined)
      return { ...step, text: step.text.replace(copy!, `$& (${columns.join(', ')})`) };
    const text = preparesTransactions ? step.text : permanent(step.text);
    const table = definitionIn(text);
    if (table === undefined) return { ...step, text };
    columnsOf.delete(table.name);
    const addition = additionTo(table, script);
    if (addition === undefined) return { ...step, text };
    const names = table.elements.map((element) => element.split(/\s/)[0]!);
    const isConstraint = (name: string) => /^(constraint|unique|check|foreign|exclude|not)\b/i.test(name);
    columnsOf.set(
      table.name,
      names.filter((name) => !isConstraint(name)),
    );
    const comma = table.elements.length > 0 ? ', ' : '';
    return { ...step, text: `${text.slice(0, table.end)}${comma}${addition}${text.slice(table.end)}` };
  });
  return changed.some(({ text }, at) => text !== steps[at]!.text) ? [sequence, ...changed] : undefined;
}

/** Many files use temporary tables only to save the cleaning up. Their rows would never be replicated. */
const permanent = (text: string): string =>
  /\bon\s+commit\b/i.test(text) ? text : text.replace(/^create\s+temp(orary)?\s+table\b/i, 'create table');

interface Definition {
  readonly name: string;
  /** The columns and constraints, without what they have in parentheses. */
  readonly elements: readonly string[];
  /** The place of the parenthesis that ends them. */
  readonly end: number;
  readonly rest: string;
}

function definitionIn(text: string): Definition | undefined {
  const [head, name] = /^create\s+table\s+(?:if\s+not\s+exists\s+)?([\w.]+)\s*\(/i.exec(text) ?? [];
  if (head === undefined) return undefined;
  let outer = '';
  let depth = 1;
  for (const { 0: token, index } of text.slice(head.length).matchAll(/'[^']*'|[^]/g)) {
    if (token === '(') depth++;
    if (depth === 1 && token === ')') {
      const end = head.length + index;
      const elements = outer.split(',').flatMap((element) => element.trim() || []);
      return { name: name!.toLowerCase(), elements, end, rest: text.slice(end + 1) };
    }
    if (depth === 1 && !token.startsWith(`'`)) outer += token;
    if (token === ')') depth--;
  }
  return undefined;
}

/** Returns the SQL to add, or undefined if the table has a key, or takes its columns from another table. */
function additionTo({ name, elements, rest }: Definition, script: string): string | undefined {
  const says = (pattern: string): boolean => new RegExp(pattern, 'i').test(script);
  if (/\b(inherits|as)\b/i.test(rest) || elements.some((one) => /^like\s|\bprimary\s+key\b/i.test(one)))
    return undefined;
  if (says(String.raw`alter\s+table\s+(only\s+)?${name}\s[^;]*\bprimary\s+key`)) return undefined;
  // A replicated table can have no child, so a key would only have the rest of such a family refused.
  if (says(String.raw`\binherits?\s*(\([^)]*)?\b${name}\b|\btable\s+${name}\s+inherit\b`)) return undefined;
  // A partition needs the columns of its parent, and gets its key from there.
  if (says(String.raw`attach\s+partition\s+${name}\b`)) return column;
  if (!/\bpartition\s+by\b/i.test(rest)) return `${column}, primary key (added_key)`;
  // The key of a partitioned table must have the columns of the partition key, and cannot have an expression.
  const parts = /\bpartition\s+by\s+\w+\s*\(([\w\s,]+)\)/i.exec(rest)?.[1]?.split(',');
  if (parts === undefined) return column;
  const names = new Set(parts.map((part) => part.trim().split(/\s/)[0]));
  return `${column}, primary key (added_key, ${[...names].join(', ')})`;
}
