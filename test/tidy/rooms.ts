/** The rules for imports: the top-level folders of the core ("rooms") are layered, and there are no import cycles. */
import { dirname } from 'node:path';
import type { Rule } from './rules.ts';
import { importsOf, target, type ProjectFile } from './tree.ts';

/** The top folders of the core. A file may import only from its own room and from those before it. */
export const rooms = [
  'platform',
  'model',
  'postgres',
  'raft',
  'tables',
  'jobs',
  'changelog',
  'replication',
  'topology',
  'nodes',
  'leases',
  'two-phase',
  'ddl',
  'rebalancing',
  'membership',
  'health',
  'quorum',
  'rows',
  'conflicts',
  'writer',
] as const;

export const roomOf = (path: string): number =>
  rooms.findIndex((room) => path.startsWith(`libs/core/src/${room}/`));

/** Whether the file is product code. The import rules apply only to that: a test may import whatever it needs. */
export const isProduct = (path: string): boolean => /^(libs|apps)\/.*(?<!\.test|\.testing)\.tsx?$/.test(path);

/** Whether the file is an `index.ts`, which only re-exports what its folder offers to other folders. */
export const isDoorFile = (path: string): boolean => /^libs\/core\/.*\/index(\.pg|\.kafka)?\.ts$/.test(path);

export const roomRule: Rule = {
  name: 'each room of the core imports only from those before it',
  check: (file) => {
    if (!file.path.startsWith('libs/core/src/')) return [];
    const room = roomOf(file.path);
    if (room === -1) return [`${file.path}: is in no room`];
    if (file.path.endsWith('.test.ts') || !file.path.endsWith('.ts')) return [];
    return importsOf(file).flatMap(({ from }) =>
      roomOf(target(file, from)) > room
        ? [`${file.path}: imports ${from}, which stands above it`]
        : roomOf(target(file, from)) === room && isDoorFile(target(file, from))
          ? [`${file.path}: imports a door of its own room`]
          : [],
    );
  },
  broken: { path: 'libs/core/src/model/x.ts', text: `import { a } from '../postgres/a.ts';` },
};

/** Returns the import cycles between files. Imports of types count too. */
export const circlesOfFiles = (files: readonly ProjectFile[]): string[] => circlesOf(files, (path) => path);

/**
 * Returns the import cycles between folders of the core. A subfolder counts as a separate folder. `index.ts` files are
 * ignored, because only other rooms import them.
 */
export const circlesOfFolders = (files: readonly ProjectFile[]): string[] =>
  circlesOf(
    files.filter(({ path }) => roomOf(path) !== -1 && !isDoorFile(path)),
    dirname,
  );

function circlesOf(files: readonly ProjectFile[], partOf: (path: string) => string): string[] {
  const imported = new Map<string, Set<string>>();
  for (const file of files.filter(({ path }) => isProduct(path))) {
    const part = partOf(file.path);
    const others = importsOf(file).map(({ from }) => partOf(target(file, from)));
    imported.set(part, new Set([...(imported.get(part) ?? []), ...others.filter((other) => other !== part)]));
  }
  const circles: string[] = [];
  const visited = new Set<string>();
  const visit = (part: string, way: readonly string[]): void => {
    if (way.includes(part)) circles.push([...way.slice(way.indexOf(part)), part].join(' -> '));
    if (visited.has(part)) return;
    visited.add(part);
    for (const other of imported.get(part) ?? []) visit(other, [...way, part]);
  };
  for (const part of imported.keys()) visit(part, []);
  return circles;
}
