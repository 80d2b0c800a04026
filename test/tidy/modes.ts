/** Counts the modes of the product, and compares them with the table in docs/internals/decisions.md. */
import { settingsTable } from '#testing/settings.ts';
import type { ProjectFile } from './tree.ts';

export type ModeCounts = Readonly<Record<'settings' | 'fields' | 'loops', number>>;

const countMatches = (text: string, pattern: RegExp): number => [...text.matchAll(pattern)].length;

function countFields(text: string, name: string): number {
  const [body] = new RegExp(`^export interface ${name} \\{$.*?^\\}`, 'ms').exec(text)!;
  return countMatches(body, /^ {2}(readonly )?\w+\??:/gm);
}

const declaresLoops = ({ path }: ProjectFile): boolean =>
  /^(apps\/replicator\/src\/loops|libs\/features\/[^/]+\/replicator)\.ts$/.test(path);

export const countModes = (files: readonly ProjectFile[], textOf: (path: string) => string): ModeCounts => ({
  settings: Object.keys(settingsTable).length,
  fields:
    countFields(textOf('libs/core/src/tables/definition.ts'), 'CollectionDefinition') +
    countFields(textOf('libs/core/src/tables/conflict-rules.ts'), 'ConflictRules'),
  loops: countMatches(
    files
      .filter(declaresLoops)
      .map(({ text }) => text)
      .join('\n'),
    /\bdoes:\s+['"`]/g,
  ),
});

/** A count must equal its number in the first row of the table, plus the changes in the rows below. */
export function modeViolations(counts: ModeCounts, decisions: string): string[] {
  const section = decisions.split('\n## Modes\n')[1]!.split('\n## ')[0]!;
  const [header, , ...rows] = section
    .split('\n')
    .filter((line) => line.startsWith('|'))
    .map((line) => line.split('|').map((cell) => cell.trim()));
  const column = (name: string): string[] => rows.map((row) => row[header!.indexOf(name)] ?? '');

  const violations = column('reason').includes('') ? ['a row of the table has no reason'] : [];
  for (const [name, count] of Object.entries(counts)) {
    const allowed = column(name).reduce((sum, cell) => sum + Number(cell), 0);
    if (count !== allowed)
      violations.push(
        `there are ${count} ${name}, not ${allowed}: add a row to docs/internals/decisions.md#modes`,
      );
  }
  return violations;
}
