/**
 * The house rules. Each is a function that checks one file and returns the violations. Each also has an example file
 * that violates it, because a rule that cannot fail is useless. Rules about several files are in tidy.test.ts.
 */
import { dirname } from 'node:path';
import { bannedRules } from './banned.ts';
import { loopRules } from './loops.ts';
import { isDoorFile, roomRule } from './rooms.ts';
import { importsOf, linesOf, matchingLines, target, type ProjectFile } from './tree.ts';
import { featureRules } from './features.ts';

export interface Rule {
  readonly name: string;
  readonly check: (file: ProjectFile) => string[];
  /** A file that violates the rule. */
  readonly broken: ProjectFile;
}

const isTest = (path: string): boolean => path.endsWith('.test.ts');
const isScript = (path: string): boolean => /\.(tsx?|mjs)$/.test(path);
/** The folders whose code must be pure (no I/O, clock or randomness), and the few other files that they import. */
const pureFiles = [
  /^libs\/core\/src\/(model|raft\/core)\/.*\.ts$/,
  /^libs\/core\/src\/topology\/[^/.]*\.ts$/,
  /^libs\/core\/src\/platform\/(errors|config|access|requests)\/(?!project-root|admission-queue)/,
  /^libs\/core\/src\/tables\/(definition|embedder|writers|conflict-rules)\.ts$/,
  /^libs\/core\/src\/(postgres\/(identifier|cluster-node)|platform\/(wrapped|backoff)|jobs\/job)\.ts$/,
];
const isPure = (path: string): boolean =>
  !isTest(path) && !isTesting(path) && pureFiles.some((pattern) => pattern.test(path));
const isTesting = (path: string): boolean => path.startsWith('libs/testing/') || path.endsWith('.testing.ts');

/** Packages and Node modules that only compute. */
const purePackages = new Set([
  'zod',
  'yaml',
  'protobufjs',
  'pgvector',
  'fast-check',
  'node:crypto',
  'node:zlib',
  'node:buffer',
]);
const impure =
  /\b(setTimeout|setInterval|setImmediate|fetch)\(|\bprocess\.|\bDate\.now\b|new Date\(\)|\bMath\.random\b|\bperformance\.|\bconsole\.|\brandom(UUID|Bytes|Int)\b/;

const pure: Rule = {
  name: 'the model, and the cores of Raft and of the topology, only compute',
  check: (file) => {
    if (!isPure(file.path)) return [];
    const imports = importsOf(file).flatMap(({ from }) => {
      const to = target(file, from);
      const bad = to.startsWith('libs/') ? !isPure(to) : !purePackages.has(to);
      return bad ? [`${file.path}: imports ${from}`] : [];
    });
    return [
      ...imports,
      ...matchingLines(file, impure, 'time, randomness, the environment and timers come in from outside'),
    ];
  },
  broken: { path: 'libs/core/src/model/versioning/merge.ts', text: 'const at = Date.now();' },
};

const kindOfDriver: Readonly<Record<string, string>> = {
  pg: 'pg',
  '@platformatic/kafka': 'kafka',
  '@platformatic/kafka/apis': 'kafka',
  kafkajs: 'kafka',
};

const drivers: Rule = {
  name: 'pg is imported in *.pg.ts and clients of Kafka in *.kafka.ts, and nowhere else in core and apps',
  check: (file) =>
    /^(libs|apps)\//.test(file.path) && isScript(file.path)
      ? importsOf(file).flatMap(({ from, typeOnly }) => {
          const needed = kindOfDriver[from];
          const allowed = needed === undefined || file.path.includes(`.${needed}.`);
          // Types do not exist at run time, so code that only connects parts may import the type of an object that it
          // only passes on.
          return allowed ||
            (typeOnly && /^(apps\/|libs\/(host\/|features\/[^/]+\/replicator\.ts))/.test(file.path))
            ? []
            : [`${file.path}: imports ${from}`];
        })
      : [],
  broken: { path: 'apps/gateway/src/x.ts', text: `import pg from 'pg';` },
};

/** The library runs the gateway and the replicator inside a user's program. */
const isEmbedding = (path: string, to: string): boolean =>
  path.startsWith('apps/library/src/') &&
  /^apps\/[a-z]+\/src\/(embedded|raft-transport|controllers\/[a-z-]+)\.ts$/.test(to);

const isFramework = (to: string): boolean => /^(@nestjs\/|rxjs|reflect-metadata|fastify|@grpc\/)/.test(to);
const mayUseFrameworks = (path: string): boolean =>
  !/^libs\/(?!host\/|features\/[^/]+\/gateway\/)/.test(path);

const direction: Rule = {
  name: 'libs import no application, applications no other one, and the product no test code',
  check: (file) => {
    const [, app] = /^apps\/([^/]+)\//.exec(file.path) ?? [];
    const product = /^(libs|apps)\//.test(file.path) && isScript(file.path) && !isTest(file.path);
    return importsOf(file).flatMap(({ from }) => {
      const to = target(file, from);
      const [, toApp] = /^apps\/([^/]+)\//.exec(to) ?? [];
      const why =
        file.path.startsWith('libs/') && toApp !== undefined
          ? 'applications stay in apps/'
          : app !== undefined && toApp !== undefined && app !== toApp && !isEmbedding(file.path, to)
            ? 'applications share what is in libs/'
            : product && !isTesting(file.path) && (isTesting(to) || /^(test|bench)\//.test(to))
              ? 'that is for tests'
              : null;
      return why === null ? [] : [`${file.path}: imports ${from}: ${why}`];
    });
  },
  broken: { path: 'libs/host/cli/x.ts', text: `import { a } from '../../../apps/cli/src/a.ts';` },
};

const frameworks: Rule = {
  name: 'Nest and its servers stay in the applications, the host, and the folder gateway of a feature',
  check: (file) =>
    mayUseFrameworks(file.path)
      ? []
      : importsOf(file).flatMap(({ from }) => (isFramework(from) ? [`${file.path}: imports ${from}`] : [])),
  broken: { path: 'libs/features/backup/take/x.ts', text: `import { Module } from '@nestjs/common';` },
};

const alone: Rule = {
  name: 'the client imports nothing but itself: it runs in browsers, and without the server',
  check: (file) =>
    file.path.startsWith('libs/client/')
      ? importsOf(file).flatMap(({ from }) =>
          from.startsWith('./') ? [] : [`${file.path}: imports ${from}`],
        )
      : [],
  broken: { path: 'libs/client/x.ts', text: `import { randomUUID } from 'node:crypto';` },
};

const barrels: Rule = {
  name: 'no barrels but doors: a file is imported by its own name',
  check: (file) =>
    // Packages that others import need a single entry file.
    isScript(file.path) &&
    !isDoorFile(file.path) &&
    !/^(libs\/(client|features|features\/change-streams\/consumer)|apps\/library\/src)\/index\.ts$/.test(
      file.path,
    )
      ? [
          ...(/(^|\/)index\.(ts|mjs)$/.test(file.path) ? [`${file.path}: name it after what is inside`] : []),
          ...matchingLines(
            file,
            /^export\s+(type\s+)?(\*|\{[^}]*\})\s*(as \w+\s+)?from\b/,
            'import it from where it is',
          ),
        ]
      : [],
  broken: { path: 'libs/core/src/replication/apply/all.ts', text: `export * from './plan.ts';` },
};

const folders: Rule = {
  name: 'folders are nouns of the domain',
  check: ({ path }) =>
    dirname(path)
      .split('/')
      .some((part) => /^(utils?|helpers?|common|managers?|base|misc|shared|lib)$/.test(part))
      ? [`${path}: say what it is about`]
      : [],
  broken: { path: 'libs/core/src/utils/x.ts', text: '' },
};

const suffixes: readonly (readonly [where: RegExp, allowed: RegExp])[] = [
  [/^libs\/(host|features\/[^/]+)\/gateway\//, /^(controller|filter|guard|module)$/],
  [/^libs\//, /^(d|pg|kafka|s3|testing|property)$/],
  [/^apps\//, /^(d|pg|controller|filter|guard|module|runner|server)$/],
  [/^bench\//, /^bench$/],
  [/^test\/features\/sample\//, /^pg$/],
  [/^test\//, /^(slow|property)$/],
];

const names: Rule = {
  name: 'files are named in kebab-case, with an ending that is known where they are',
  check: ({ path }) => {
    if (!/\.tsx?$/.test(path)) return [];
    const [name, ...middle] = path.split('/').at(-1)!.split('.').slice(0, -1);
    const allowed = suffixes.find(([where]) => where.test(path))?.[1];
    const strange = middle.filter((part) => part !== 'test' && !(allowed?.test(part) ?? false));
    const bad =
      !/^[a-z0-9]+(-[a-z0-9]+)*$/.test(name!) ||
      strange.length > 0 ||
      /(utils?|helpers?|manager)$/.test(name!);
    return bad ? [`${path}: not a name of this house`] : [];
  },
  broken: { path: 'libs/core/src/replication/apply/applyUtils.ts', text: '' },
};

const skipped: Rule = {
  name: 'no test is left out, but by a condition that says why, and none runs alone',
  check: (file) =>
    isTest(file.path)
      ? [
          ...matchingLines(
            file,
            /\b(it|test|describe)(\.each\(.*\))?\.(only|todo|failing)\b|\b(fit|fdescribe|xit|xtest|xdescribe)\(/,
            'runs alone or not at all',
          ),
          ...linesOf(file).flatMap((line, at) =>
            /\b(it|test|describe)\.skip\b/.test(line) && !/=== undefined|available|\$\{/.test(line)
              ? [`${file.path}:${at + 1}: skipped without a condition or a reason`]
              : [],
          ),
        ]
      : [],
  broken: { path: 'test/x.test.ts', text: `test.skip('a', () => {});` },
};

const asides: Rule = {
  name: 'nothing is commented out, and nothing is left for later',
  check: (file) =>
    isScript(file.path) || file.path.endsWith('.sql')
      ? linesOf(file).flatMap((line, at) => {
          const [, comment] = /^\s*(?:\/\/|--)\s?(.*)$/.exec(line) ?? [];
          const code =
            comment !== undefined &&
            /^\s*((const|let|var|await|return|import|export|throw)\s.*[;{(]$|(if|for|while) \(.*[;{]$|\}\s*$|[\w.]+\(.*\);$)/.test(
              comment,
            );
          const later = /\b(TODO|FIXME|XXX|HACK)\b/.test(line) && !file.path.startsWith('test/tidy/');
          return code || later ? [`${file.path}:${at + 1}: ${line.trim()}`] : [];
        })
      : [],
  broken: { path: 'libs/core/src/x.ts', text: '  // const a = 1;' },
};

/** Absolute paths of a developer's machine. The pattern is built from parts, so that this file does not match it. */
const places = new RegExp(
  [
    ['', 'tmp', ''],
    ['', 'work', ''],
    ['', 'root', ''],
    ['', 'home', ''],
  ]
    .map((parts) => `(^|[\\s'"\`=(])${parts.join('/')}`)
    .join('|'),
);
const hosts = new RegExp(
  [
    ['npmjs', 'org'],
    ['pypi', 'org'],
    ['pythonhosted', 'org'],
    ['maven', 'org'],
    ['ghcr', 'io'],
    ['quay', 'io'],
  ]
    .map((parts) => parts.join('\\.'))
    .join('|'),
);

const elsewhere: Rule = {
  name: 'no file knows a machine it was written on, or where packages come from',
  check: (file) =>
    linesOf(file).flatMap((line, at) =>
      places.test(line) || hosts.test(line) ? [`${file.path}:${at + 1}: ${line.trim().slice(0, 120)}`] : [],
    ),
  broken: { path: 'scripts/x.mjs', text: `const folder = '${['', 'tmp', 'x'].join('/')}';` },
};

/** A line with a regular expression may be too long, because it cannot be continued on the next line. */
const isPattern = (line: string): boolean => /^\s*\/[^/*].*\/[a-z]*(\.test\(|[,;])$/.test(line);

/** A query of a Grafana dashboard may be too long, because it is a JSON string, which cannot be split. */
const isQuery = (path: string, line: string): boolean =>
  path.endsWith('/dashboard.json') && /^\s*"expr": /.test(line);

const width: Rule = {
  name: 'lines end at 120 characters, in the tables of documents too',
  check: (file) =>
    /^(package-lock\.json|bench\/results\/.*|test\/schema\.sql|test\/upgrade\/v\d+\/.*)$/.test(file.path)
      ? []
      : linesOf(file).flatMap((line, at) =>
          line.length > 120 && !isPattern(line) && !isQuery(file.path, line)
            ? [`${file.path}:${at + 1}`]
            : [],
        ),
  broken: { path: 'README.md', text: 'x'.repeat(121) },
};

/** Words that must not be used. CONTRIBUTING.md lists the standard terms to use instead. */
const privateWords =
  /\b(beaten|founders?|founding|(short|long) way|continuous verification|carr(y|ies|ied) out|stranded|shel(f|ves)|loose changes?)\b/i;

const words: Rule = {
  name: "things have the field's names",
  check: (file) =>
    /^(libs|apps|migrations|docs)\//.test(file.path)
      ? linesOf(file).flatMap((line, at) =>
          privateWords.test(line) ? [`${file.path}:${at + 1}: ${line.trim()}`] : [],
        )
      : [],
  broken: { path: 'libs/x.md', text: 'The write is beaten.' },
};

export const rules: readonly Rule[] = [
  roomRule,
  pure,
  drivers,
  direction,
  frameworks,
  ...featureRules,
  alone,
  barrels,
  folders,
  names,
  skipped,
  asides,
  elsewhere,
  width,
  words,
  ...loopRules,
  ...bannedRules,
];
