/**
 * Tests for the house rules. If a rule is broken for a good reason, the exception is in a list here or in the rule.
 * These lists may only become shorter.
 */
import { existsSync, readFileSync } from 'node:fs';
import { basename, dirname, join } from 'node:path';
import { describe, expect, test } from '@jest/globals';
import { schemaChangeScript } from '#core/ddl/changes/script.ts';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { features } from '#features/index.ts';
import { doorsOf, doorViolations, unusedOffers } from './doors.ts';
import { longFunctions } from './functions.ts';
import { countModes, modeViolations } from './modes.ts';
import { circlesOfFiles, circlesOfFolders, rooms } from './rooms.ts';
import { rules } from './rules.ts';
import { importsOf, projectFiles, target, withoutComments } from './tree.ts';
import { featureOf } from './features.ts';
import { headingsOf } from '../documents/manual.ts';

const files = projectFiles(projectRoot);
const textOf = (path: string): string => files.find((file) => file.path === path)!.text;

/** Generous, so that the limit never rewards dense code. */
const functionLinesMax = 120;

describe('a rule sees what breaks it:', () => {
  test.each(rules.map(({ name, check, broken }) => ({ name, check, broken })))(
    '$name',
    ({ check, broken }) => {
      expect(check(broken)).not.toEqual([]);
    },
  );
});

describe('in this project', () => {
  test.each(rules.map(({ name, check }) => ({ name, check })))('$name', ({ check }) => {
    expect(files.flatMap(check)).toEqual([]);
  });
});

describe('circles of imports', () => {
  test('no files are in one', () => {
    expect(circlesOfFiles(files)).toEqual([]);
  });

  test('no folders of the core are in one', () => {
    expect(circlesOfFolders(files)).toEqual([]);
  });

  test('are seen, also if only the folders are in one, and if only types are imported', () => {
    const file = (path: string, from: string) => ({
      path: `libs/core/src/quorum/${path}`,
      text: `import type { A } from '${from}';`,
    });
    const folders = [file('a/x.ts', '../b/x.ts'), file('b/y.ts', '../a/y.ts')];
    expect(circlesOfFiles(folders)).toEqual([]);
    expect(circlesOfFolders(folders)).toHaveLength(1);
    expect(
      circlesOfFiles([file('x.ts', './y.ts'), file('y.ts', './z.ts'), file('z.ts', './x.ts')]),
    ).toHaveLength(1);
  });
});

describe('doors', () => {
  test('rooms are entered only through their doors, and each door and each name in it is used', () => {
    expect([...doorViolations(files), ...unusedOffers(files)]).toEqual([]);
  });

  test('there are at most 75', () => {
    expect(doorsOf(files).length).toBeLessThanOrEqual(75);
  });

  test('an import past a door is seen, and so are a door and a name that nobody uses', () => {
    const tree = [
      { path: 'libs/core/src/jobs/README.md', text: '\n## Doors\n`index.ts`' },
      { path: 'libs/core/src/jobs/index.ts', text: `export { a } from './inner.ts';` },
      { path: 'apps/cli/src/x.ts', text: `import { a } from '#core/jobs/inner.ts';` },
    ];
    expect(doorViolations(tree)).toHaveLength(2);
    expect(unusedOffers(tree)).toEqual(['libs/core/src/jobs/index.ts: a']);
    const open = { path: 'libs/core/src/jobs/README.md', text: 'This room is open.' };
    expect(doorViolations(tree.with(0, open))).toEqual([]);
  });
});

/** The files that these files of the core or of a feature load at run time. */
function loadedBy(...first: string[]): string[] {
  const loaded = new Set(
    first.map((path) => `libs/${path.startsWith('features/') ? '' : 'core/src/'}${path}`),
  );
  for (const file of loaded.values().flatMap((path) => files.filter((candidate) => candidate.path === path)))
    for (const { from, typeOnly } of importsOf(file)) if (!typeOnly) loaded.add(target(file, from));
  return [...loaded];
}

test('a search does not load Raft', () => {
  const isRaft = (path: string): boolean => path.includes('/raft/');
  expect(loadedBy('features/search/queries/searcher.pg.ts').filter(isRaft)).toEqual([]);
  expect(loadedBy('ddl/directory/directory.pg.ts').filter(isRaft)).not.toEqual([]);
});

test('writes, reads by id and transactions stand above the port, and load no file that talks to Postgres', () => {
  const talksToPostgres = (path: string): boolean => path.endsWith('.pg.ts');
  const above = [
    'quorum/writes/write-executor.ts',
    'quorum/writes/quorum-replicator.ts',
    'quorum/reads/reader.ts',
    'quorum/reads/level-reader.ts',
    'features/transactions/protocol/transactions.ts',
    'two-phase/recovery.ts',
  ];
  expect(loadedBy(...above).filter(talksToPostgres)).toEqual([]);
  expect(loadedBy('features/search/queries/statement.ts').filter(talksToPostgres)).not.toEqual([]);
});

test('wall-clock.md lists the files that read a wall clock, and no others', () => {
  const readsClock =
    /ClockMs\(|wallClockText|(clock|statement|transaction)_timestamp\(|(now|transaction)_hlc\(|expiryNowSql\(/;
  const readers = files
    .filter(({ path }) =>
      /^(libs\/(core|features|host)|apps\/(gateway|replicator)|migrations)\/.*(?<!\.test|\.testing)\.(ts|sql)$/.test(
        path,
      ),
    )
    .filter(({ text }) => readsClock.test(withoutComments(text)))
    .map(({ path }) => path);
  const uses = textOf('libs/core/src/platform/wall-clock.md').split('## Uses')[1]!;
  const names = [...uses.matchAll(/`([^`]+)`/g)].map(
    ([, name]) => `/${name}${name!.endsWith('/') ? '' : '.'}`,
  );
  expect(readers.filter((path) => !names.some((name) => path.includes(name)))).toEqual([]);
  expect(names.filter((name) => !readers.some((path) => path.includes(name)))).toEqual([]);
});

describe('sizes', () => {
  test(`no function of the product or the benchmarks has more than ${functionLinesMax} lines`, () => {
    const long = files
      .filter(({ path }) => /^(apps|libs|bench)\/.*\.tsx?$/.test(path) && !path.endsWith('.test.ts'))
      .flatMap((file) =>
        longFunctions(file, functionLinesMax).map(
          ({ name, lines }) => [`${file.path} ${name}`, lines] as const,
        ),
      );
    expect(long).toEqual([]);
  });

  test('a function that is too long is seen', () => {
    const text = `export class A {\n  b(): void {\n${'    f();\n'.repeat(70)}  }\n}\n`;
    expect(longFunctions({ path: 'a.ts', text }, 60)).toEqual([{ name: 'b', lines: 72 }]);
  });
});

describe('modes', () => {
  test('there are as many settings, fields of a definition and loops as was decided', () => {
    expect(modeViolations(countModes(files, textOf), textOf('docs/internals/decisions.md'))).toEqual([]);
  });

  test('one more needs a row with a reason, and one less leaves no room for another', () => {
    const table = '\n## Modes\n| settings | fields | loops | reason |\n|\n| 1 | 2 | 3 | first |\n';
    const counts = { settings: 1, fields: 2, loops: 4 };
    expect(modeViolations(counts, table)).toEqual([expect.stringContaining('4 loops, not 3')]);
    expect(modeViolations(counts, `${table}| | | +1 | |`)).toEqual([expect.stringContaining('no reason')]);
    expect(modeViolations(counts, `${table}| | | +1 | needed |`)).toEqual([]);
    expect(modeViolations({ ...counts, loops: 2 }, table)).toHaveLength(1);
  });
});

const codeOfSql = (text: string): string =>
  text.replaceAll(/--.*$|'[^']*'/gm, (found) => (found.startsWith('--') ? '' : "''"));
const upperCaseSql = /\b(SELECT|INSERT|UPDATE|DELETE|CREATE|ALTER|FROM|WHERE|TABLE)\b/;

describe('the script for schema changes', () => {
  const parts = files.filter(({ path }) => path.startsWith('libs/core/src/ddl/changes/script/'));

  test('includes each of its files, and has a value for each variable', () => {
    const included = parts.flatMap(({ text }) => [...text.matchAll(/^\\ir (.*)$/gm)].map(([, name]) => name));
    expect(new Set(['main.sql', ...included])).toEqual(new Set(parts.map(({ path }) => basename(path))));
    const script = schemaChangeScript({ ownRole: 'a', migrationRole: 'b', givesDatabase: true });
    expect(script.match(/^\s*\\.*|:['"]?[A-Z_]{2,}/gm)).toBeNull();
  });

  test('has no variable in a comment, which a line break in the name of a role would end', () => {
    expect(parts.flatMap(({ text }) => text.match(/-- .*:['"]?[A-Z_]{2,}/g) ?? [])).toEqual([]);
  });

  test('names the schema of what it creates, and is in lower case', () => {
    const unqualified =
      /create (or replace |unlogged )?(table|function|sequence) (?!(if not exists )?pgquorum_ddl\.)/;
    for (const { path, text } of parts) {
      const code = codeOfSql(text);
      expect([path, code.match(upperCaseSql) ?? code.match(unqualified)]).toEqual([path, null]);
    }
  });
});

describe('migrations', () => {
  const migrations = files.filter(({ path }) => path.startsWith('migrations/'));

  test('are numbered one after the other and say what they do', () => {
    expect(migrations.length).toBeGreaterThan(0);
    for (const [at, { path }] of migrations.entries()) {
      expect(path).toMatch(/^migrations\/\d{6}_[a-z][a-z0-9_]*\.sql$/);
      expect(Number(path.slice('migrations/'.length, 'migrations/'.length + 6))).toBe(at + 1);
    }
  });

  test('name the schema and every constraint, comment every table, and are in lower case', () => {
    for (const { path, text } of migrations) {
      const code = codeOfSql(text);
      expect([path, code.match(upperCaseSql)]).toEqual([path, null]);
      for (const [, table] of code.matchAll(/create table (?:if not exists )?(\S+)/g)) {
        expect(table).toMatch(/^pgquorum\./);
        expect(text).toContain(`comment on table ${table} is`);
      }
      expect([path, code.match(/^\s*(primary key|unique|check|foreign key)\b.*$/m)]).toEqual([path, null]);
      const unnamed = code
        .split('\n')
        .filter(
          (line) =>
            /^\s+\w+ .*\b(primary key|unique|references|check \()/.test(line) &&
            !line.includes('constraint '),
        );
      expect([path, unnamed]).toEqual([path, []]);
    }
  });
});

describe('what runs', () => {
  test('every test is beside its source, or in the folder of its subject', () => {
    const tests = files.map(({ path }) => path).filter((path) => path.endsWith('.test.ts'));
    expect(tests.filter((path) => !/^(libs|apps|test\/[a-z]+)\//.test(path))).toEqual([]);
  });

  test('the lock file does not say where packages come from', () => {
    expect(readFileSync(join(projectRoot, 'package-lock.json'), 'utf8')).not.toContain('"resolved": "http');
  });

  test('scripts that package.json names exist', () => {
    const { scripts } = JSON.parse(textOf('package.json')) as { scripts: Record<string, string> };
    const missing = Object.values(scripts)
      .flatMap((script) => [...script.matchAll(/scripts\/[a-z-]+\.mjs/g)].map(([path]) => path))
      .filter((path) => !files.some((file) => file.path === path));
    expect(missing).toEqual([]);
  });

  test('comments are seen as such', () => {
    const text = '/** a\n b */\nx(); // why\n// c\ny("//d");';
    expect(
      withoutComments(text)
        .split('\n')
        .map((line) => line.trim()),
    ).toEqual(['', '', 'x();', '', 'y("//d");']);
  });
});

describe('documents', () => {
  const pages = files.filter(({ path }) => path.endsWith('.md'));

  test('a link that shows the name of a file leads to this file', () => {
    const wrong = pages.flatMap(({ path, text }) =>
      [...text.matchAll(/\[([\w./-]+\.ts)\]\(([^)#]+)\)/g)]
        .filter(([, name, target]) => !`/${target}`.endsWith(`/${name}`))
        .map(([link]) => `${path}: ${link}`),
    );
    expect(wrong).toEqual([]);
  });

  const anchorsOf = (path: string): string[] =>
    headingsOf(pages.find((page) => page.path === path)?.text ?? '').map(({ anchor }) => anchor);

  test('no chapter has a heading twice, because a link would lead to the first', () => {
    const repeated = pages
      .filter(({ path }) => /^docs\/(start|concepts|guides|operating)\//.test(path))
      .flatMap(({ path }) =>
        anchorsOf(path)
          .filter((anchor, at, all) => all.indexOf(anchor) < at)
          .map((anchor) => `${path}#${anchor}`),
      );
    expect(repeated).toEqual([]);
  });

  test('links lead to files and headings that exist', () => {
    const broken = pages.flatMap(({ path, text }) =>
      [...text.matchAll(/\](?:\(|: )([^)#\s]*)(?:#([^)\s]*))?\)?/g)]
        .filter(([, to]) => !to!.includes('://'))
        .filter(([, to, anchor]) => {
          const file = to === '' ? path : join(dirname(path), to!);
          if (anchor === undefined) return !existsSync(join(projectRoot, file));
          return !anchorsOf(file).includes(anchor);
        })
        .map(([link]) => `${path}: ${link}`),
    );
    expect(broken).toEqual([]);
  });

  test('the tests that the page of the source systems quotes are in the files that it links to', () => {
    const page = textOf('docs/reference/sources.md');
    const paths = new Map(
      page.matchAll(/^\[(t-.+)\]: \.\.\/\.\.\/(.+)$/gm).map(([, label, path]) => [label, path]),
    );
    const quoted = [...page.matchAll(/\[([^\]]+)\]\[(t-[^\]]+)\]/g)];
    expect(quoted.length).toBeGreaterThan(50);
    const missing = quoted.filter(
      ([, words, label]) => !readFileSync(join(projectRoot, paths.get(label)!), 'utf8').includes(words!),
    );
    expect(missing.map(([link]) => link)).toEqual([]);
  });

  test('functions and classes that the tour of the code names are in the files that it names beside them', () => {
    const steps = textOf('docs/internals/architecture.md').split(/\n(?=\d+\. |- |\n)/);
    const named = steps.flatMap((step) => {
      const linked = [...step.matchAll(/\]\(\.\.\/\.\.\/([^)]+)\)/g)].map(
        ([, path]) => files.find((file) => file.path === path)?.text ?? '',
      );
      return [...step.matchAll(/`(\w+\(\)|[A-Z][a-z]+[A-Z]\w+)`/g)].map(([, name]) => ({
        name: name!,
        found: linked.some((text) => new RegExp(`\\b${name!.replace('()', '')}\\b`).test(text)),
      }));
    });
    expect(named.length).toBeGreaterThan(10);
    expect(named.filter(({ found }) => !found)).toEqual([]);
  });

  test('each room of the core has a README with its invariants', () => {
    const lacking = rooms.filter(
      (room) => !textOf(`libs/core/src/${room}/README.md`).includes('## Invariants'),
    );
    expect(lacking).toEqual([]);
  });

  test('each feature is in the list, and has a README with its invariants', () => {
    const folders = new Set(files.flatMap(({ path }) => featureOf(path) ?? []));
    expect(new Set(features.map(({ name }) => name))).toEqual(folders);
    const lacking = [...folders].filter(
      (name) => !textOf(`libs/features/${name}/README.md`).includes('## Invariants'),
    );
    expect(lacking).toEqual([]);
  });

  test('documents and headings that the code names exist', () => {
    const missing = files
      .filter(({ path }) => !path.endsWith('.md'))
      .flatMap(({ path, text }) =>
        [...text.matchAll(/\b(docs\/[\w/-]+\.md)\b(?:#([\w-]+))?/g)]
          .filter(([, page, anchor]) =>
            anchor === undefined ? !existsSync(join(projectRoot, page!)) : !anchorsOf(page!).includes(anchor),
          )
          .map(([page]) => `${path}: ${page}`),
      );
    expect(missing).toEqual([]);
  });

  test('settings and npm scripts that are named exist', () => {
    const { scripts } = JSON.parse(textOf('package.json')) as { scripts: Record<string, string> };
    const settings = textOf('docs/reference/settings.md');
    const code = files.filter(({ path }) => /^(scripts|test|libs)\//.test(path)).map(({ text }) => text);
    const unknown = pages.flatMap(({ path, text }) =>
      [
        ...[...text.matchAll(/\bPGQUORUM_[A-Z_]*[A-Z]\b/g)]
          .map(([name]) => name)
          .filter(
            (name) => !settings.includes(`\`${name}\``) && !code.some((source) => source.includes(name)),
          ),
        ...[...text.matchAll(/npm run ([a-z:]+)/g)]
          .map(([, name]) => name!)
          .filter((name) => scripts[name] === undefined),
      ].map((name) => `${path}: ${name}`),
    );
    expect(unknown).toEqual([]);
  });

  test('package.json says for every install script whether it may run', () => {
    const { allowScripts } = JSON.parse(textOf('package.json')) as { allowScripts: object };
    const { packages } = JSON.parse(readFileSync(join(projectRoot, 'package-lock.json'), 'utf8')) as {
      packages: Record<string, { hasInstallScript?: boolean }>;
    };
    const names = Object.keys(packages)
      .filter((path) => path !== '' && packages[path]!.hasInstallScript === true)
      .map((path) => path.split('node_modules/').at(-1));
    expect(new Set(Object.keys(allowScripts))).toEqual(new Set(names));
  });

  test('every dependency has a reason in docs/internals/decisions.md', () => {
    const { dependencies, devDependencies } = JSON.parse(textOf('package.json')) as Record<
      'dependencies' | 'devDependencies',
      Record<string, string>
    >;
    const decisions = textOf('docs/internals/decisions.md');
    const listed = /^## Dependencies$([\s\S]*?)^## /m.exec(decisions)![1]!;
    const named = [...listed.matchAll(/^- (`[^:]+`):/gm)].flatMap(([, names]) =>
      [...names!.matchAll(/`([^`]+)`/g)].map(([, name]) => name!),
    );
    expect(named.toSorted()).toEqual(
      [...Object.keys(dependencies), ...Object.keys(devDependencies)].toSorted(),
    );
  });
});
