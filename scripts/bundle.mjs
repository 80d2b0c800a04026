#!/usr/bin/env node
/**
 * Bundles each application that runs as its own process into a single file, which replaces its compiled entry file.
 * Without a bundle, loading more than a thousand modules takes most of a start. The source of packages is not changed.
 *
 * This runs after the compiler, which writes a new entry file that is not bundled. So the applications also work if
 * they were only compiled, and a bundle is never older than its sources.
 */
import { readdirSync, rmSync } from 'node:fs';
import { dirname, join, relative } from 'node:path';
import { fileURLToPath } from 'node:url';
import * as esbuild from 'esbuild';
import { writeLicenses } from './licenses.mjs';

const root = dirname(dirname(fileURLToPath(import.meta.url)));

const results = [];
const build = async (options) =>
  results.push(await esbuild.build({ ...options, absWorkingDir: root, metafile: true }));

/** These packages load files from their own folders, so Node loads them from node_modules. */
const withFiles = ['@grpc/*', 'grpc-health-check', 'pino', '@platformatic/kafka', 'libpg-query', 'unpdf'];
/** Nest and pg load these packages only for features that are not used here. */
const optional = `
  @fastify/multipart @fastify/static @fastify/view @nats-io/transport-node @nestjs/platform-express @nestjs/websockets
  amqp-connection-manager amqplib class-transformer class-validator ioredis kafkajs mqtt pg-native
`
  .trim()
  .split(/\s+/);

/**
 * An `import` of `http` reads all its exports, and one of them loads the whole fetch implementation. `require` does not
 * read them, so each process starts sooner and needs less memory.
 */
const requireHttp = {
  name: 'require-http',
  setup({ onResolve, onLoad }) {
    onResolve({ filter: /^(node:)?https?$/ }, ({ path, kind }) =>
      kind === 'import-statement' ? { path, namespace: 'require-http' } : undefined,
    );
    onLoad({ filter: /.*/, namespace: 'require-http' }, ({ path }) => ({
      contents: `module.exports = require(${JSON.stringify(path)});`,
    }));
  },
};

/**
 * Each of these packages has its own file, which is loaded only by processes that use it. esbuild's `splitting`
 * cannot do this, because it changes the order in which modules run.
 */
const loadedLater = [
  { name: '@aws-sdk/client-s3', file: 's3-client.mjs', mainFields: ['module', 'main'] },
  { name: 'age-encryption', file: 'age-encryption.mjs' },
  { name: '@modelcontextprotocol/server', file: 'mcp-server.mjs' },
  { name: 'markdown-it', file: 'markdown-it.mjs', exported: '{ default }' },
  { name: '@opentelemetry/sdk-node', file: 'otel-sdk.mjs' },
];

/**
 * Leaves out the parts of the features that a program never loads, such as the commands in a gateway. A bundle would
 * otherwise contain them, and the process would parse them at each start.
 */
const withoutParts = (...files) => ({
  name: 'without-parts',
  setup({ onResolve, onLoad }) {
    const filter = new RegExp(`^\\./(${files.join('|')})\\.[jt]s$`);
    onResolve({ filter }, ({ path, importer }) =>
      /\/features\/[^/]+\/feature\.[jt]s$/.test(importer) ? { path, namespace: 'unused' } : undefined,
    );
    onLoad({ filter: /.*/, namespace: 'unused' }, () => ({ contents: 'export const commands = {};' }));
  },
});

const common = {
  allowOverwrite: true,
  bundle: true,
  platform: 'node',
  format: 'esm',
  target: 'node26',
  external: [...withFiles, ...optional, ...loadedLater.map(({ file }) => `*/${file}`)],
  // CommonJS packages in the bundle need `require` for Node's own modules.
  banner: {
    js: "const require = process.getBuiltinModule('node:module').createRequire(import.meta.url);",
  },
  plugins: [requireHttp],
  logLevel: 'warning',
};

await Promise.all(
  loadedLater.map(({ name, file, mainFields, exported = '*' }) =>
    build({
      ...common,
      stdin: { contents: `export ${exported} from '${name}';`, resolveDir: root },
      outfile: join(root, 'dist', file),
      // These bundles contain only third-party code. Removing their comments makes our npm package smaller.
      minifyWhitespace: true,
      lineLimit: 200,
      // `mainFields` selects the ES module build of a package, because `export *` cannot see the exports of CommonJS.
      ...(mainFields && { mainFields }),
    }),
  ),
);

const aliasesFrom = (folder) =>
  Object.fromEntries(loadedLater.map(({ name, file }) => [name, relative(folder, join(root, 'dist', file))]));

const unusedParts = {
  gateway: withoutParts('commands', 'replicator'),
  replicator: withoutParts('commands', 'contract', 'gateway/module'),
  cli: withoutParts('contract', 'gateway/module', 'replicator'),
};

for (const app of ['gateway', 'replicator']) {
  const entry = join(root, 'dist/apps', app, 'src/process.js');
  await build({
    ...common,
    entryPoints: [entry],
    outfile: entry,
    plugins: [...common.plugins, unusedParts[app]],
    alias: aliasesFrom(dirname(entry)),
    // Function names are not kept, because esbuild would set the name of each closure whenever it is created. That
    // takes 5 % of the processor time of a replicator. Class names in logs and in Nest stay the same, or get a number
    // appended.
    sourcemap: 'linked',
    sourcesContent: false,
    legalComments: 'eof',
  });
}

// The command line is split, so that a command loads only its own code. Splitting is safe here: the modules have no
// import cycles, and do not depend on the order in which they run.
const cli = join(root, 'dist/apps/cli/src');
for (const file of readdirSync(cli).filter((name) => name.startsWith('part-'))) rmSync(join(cli, file));
await build({
  ...common,
  entryPoints: [join(root, 'apps/cli/src/main.ts')],
  outdir: cli,
  splitting: true,
  plugins: [...common.plugins, unusedParts.cli],
  chunkNames: 'part-[name]-[hash]',
  alias: aliasesFrom(cli),
  // Not minified: a test reads esbuild's comments with the source file names to see what a command has loaded.
  legalComments: 'eof',
});

writeLicenses(join(root, 'dist/licenses.txt'), { root, results });
