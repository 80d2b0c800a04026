/** The files of the project, for the rules in tidy.test.ts. */
import { readdirSync, readFileSync } from 'node:fs';
import { dirname, join, relative } from 'node:path';

export interface ProjectFile {
  /** Relative to the folder of the project. */
  readonly path: string;
  readonly text: string;
}

export interface Import {
  readonly from: string;
  readonly typeOnly: boolean;
}

/** Folders that are generated, installed or created by running the project, and are not part of it. */
const elsewhere = new Set(['node_modules', 'dist', '.git', '.pgquorum', 'coverage', '.venv', '.mypy_cache']);
/** Text files, which are the only ones that are checked. */
const texts =
  /\.(tsx?|css|mjs|js|json|sql|md|yml|yaml|html|proto|sh|properties|py|toml)$|(^|\/)(Dockerfile|run|\.[a-z]+)$/;

export function projectFiles(root: string): ProjectFile[] {
  const files: ProjectFile[] = [];
  const walk = (folder: string): void => {
    for (const entry of readdirSync(folder, { withFileTypes: true })) {
      const path = join(folder, entry.name);
      // In a linked worktree, .git is a file.
      if (elsewhere.has(entry.name)) continue;
      // Tests that run at the same time write the examples of the manual into the project, and remove them again.
      if (entry.name.startsWith('.example-')) continue;
      if (entry.isDirectory()) walk(path);
      else if (entry.isFile() && texts.test(path))
        files.push({ path: relative(root, path), text: readFileSync(path, 'utf8') });
    }
  };
  walk(root);
  return files.toSorted((a, b) => (a.path < b.path ? -1 : 1));
}

const statement = /^\s*(import|export)\s+(type\s+)?(?:[^'"`;]*?\sfrom\s+)?['"]([^'"]+)['"]/gm;
const dynamic = /\bimport\(\s*['"]([^'"]+)['"]\s*\)/g;

/**
 * Returns the `import`, `export … from` and `import()` of a file. They are found with patterns, because TypeScript 7
 * has no API for programs.
 */
export function importsOf({ text }: ProjectFile): Import[] {
  const code = withoutComments(text);
  return [
    ...[...code.matchAll(statement)].map(([, , type, from]) => ({
      from: from!,
      typeOnly: type !== undefined,
    })),
    ...[...code.matchAll(dynamic)].map(([, from]) => ({ from: from!, typeOnly: false })),
  ];
}

/**
 * Replaces comments with spaces and keeps the lines. Strings and patterns that contain comment signs are left alone, as
 * far as a single line shows this.
 */
export function withoutComments(text: string): string {
  return text
    .replaceAll(/^\s*\/\*[\s\S]*?\*\//gm, (comment) => comment.replaceAll(/[^\n]/g, ' '))
    .replaceAll(/(^|\s)\/\/ .*$/gm, '$1');
}

export const linesOf = ({ text }: ProjectFile): string[] => text.split('\n');

/** Returns `path:line: what` for each matching line of code. */
export function matchingLines(file: ProjectFile, pattern: RegExp, what: string): string[] {
  return withoutComments(file.text)
    .split('\n')
    .flatMap((line, at) => (pattern.test(line) ? [`${file.path}:${at + 1}: ${what}`] : []));
}

/** Resolves an import to a path in the project. The name of a package is returned as it is. */
export function target(file: ProjectFile, from: string): string {
  const [alias = '', folder] = /^#([\w-]+)\//.exec(from) ?? [];
  if (folder !== undefined)
    return join(folder === 'core' ? 'libs/core/src' : `libs/${folder}`, from.slice(alias.length));
  return from.startsWith('.') ? join(dirname(file.path), from) : from;
}
