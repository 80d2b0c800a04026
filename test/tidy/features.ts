/** The rules that keep the features apart from the core, and from each other. Tests may import anything. */
import { isProduct } from './rooms.ts';
import type { Rule } from './rules.ts';
import { importsOf, target, type ProjectFile } from './tree.ts';

export const featureOf = (path: string): string | undefined => /^libs\/features\/([^/]+)\//.exec(path)?.[1];

const refusing =
  (isRefused: (path: string, to: string) => boolean) =>
  (file: ProjectFile): string[] =>
    isProduct(file.path) && !file.path.startsWith('libs/testing/')
      ? importsOf(file).flatMap(({ from }) =>
          isRefused(file.path, target(file, from)) ? [`${file.path}: imports ${from}`] : [],
        )
      : [];

export const featureRules: readonly Rule[] = [
  {
    name: 'the core, the host and the other libraries import no feature',
    check: refusing((path, to) => /^libs\/(?!features\/)/.test(path) && to.startsWith('libs/features/')),
    broken: { path: 'libs/host/gateway/x.ts', text: `import type { A } from '#features/search/a.ts';` },
  },
  {
    name: 'the core does not import the host',
    check: refusing((path, to) => path.startsWith('libs/core/') && to.startsWith('libs/host/')),
    broken: { path: 'libs/core/src/health/x.ts', text: `import type { A } from '#host/feature.ts';` },
  },
  {
    name: 'a feature imports no other feature, and not the list',
    check: refusing(
      (path, to) =>
        featureOf(path) !== undefined && to.startsWith('libs/features/') && featureOf(to) !== featureOf(path),
    ),
    broken: { path: 'libs/features/backup/x.ts', text: `import { a } from '../search/a.ts';` },
  },
  {
    name: 'the gateway, the replicator and the command line know features only by their list',
    check: refusing(
      (path, to) => /^apps\/(gateway|replicator|cli)\//.test(path) && featureOf(to) !== undefined,
    ),
    broken: { path: 'apps/cli/src/x.ts', text: `import { a } from '#features/backup/a.ts';` },
  },
];
