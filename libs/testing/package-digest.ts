/** Lets a test notice that a file of an installed package has changed. */
import { createHash } from 'node:crypto';
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { projectRoot } from '#core/platform/config/project-root.ts';

/** `file` is a path below node_modules. */
export const packageDigest = (file: string): string =>
  createHash('sha256')
    .update(readFileSync(join(projectRoot, 'node_modules', file)))
    .digest('hex')
    .slice(0, 16);
