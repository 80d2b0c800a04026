/**
 * Finds the folder with the files that are read at run time: .sql and .proto files, the console. It works both
 * from the source and from dist.
 */
import { existsSync, readFileSync } from 'node:fs';
import { dirname, join } from 'node:path';
import { fileURLToPath } from 'node:url';

function findRoot(): string {
  let folder = dirname(fileURLToPath(import.meta.url));
  while (!existsSync(join(folder, 'package.json')) || !existsSync(join(folder, 'migrations'))) {
    const parent = dirname(folder);
    if (parent === folder)
      throw new Error('the folder of pgquorum, with package.json and migrations, was not found');
    folder = parent;
  }
  return folder;
}

export const projectRoot = findRoot();

export const packageVersion = (): string =>
  (JSON.parse(readFileSync(join(projectRoot, 'package.json'), 'utf8')) as { version: string }).version;
