/**
 * Prepares everything that has to exist before a command runs: the packages from package-lock.json, and dist/ built
 * from the current sources. It runs before anything is installed, so it is
 * plain JavaScript without dependencies. If nothing has to be done, both checks take a few milliseconds.
 */
import { spawn } from 'node:child_process';
import { createHash } from 'node:crypto';
import {
  existsSync,
  mkdirSync,
  readFileSync,
  readdirSync,
  rmSync,
  statSync,
  symlinkSync,
  writeFileSync,
} from 'node:fs';
import { basename, dirname, join, relative } from 'node:path';
import { fileURLToPath } from 'node:url';

export const projectRoot = dirname(dirname(fileURLToPath(import.meta.url)));

/** Runs a program in the folder of the project, with the same terminal. Returns its exit code. */
export function runHere(file, args, options = {}) {
  return new Promise((resolve) => {
    const child = spawn(file, args, { cwd: projectRoot, stdio: 'inherit', ...options });
    child.once('error', (cause) => {
      process.stderr.write(`${file}: ${cause.message}\n`);
      resolve(127);
    });
    child.once('close', (code, signal) => resolve(code ?? (signal === null ? 1 : 130)));
  });
}

/** Ends the process with a message if the current Node version is too old. */
export function requireNode() {
  const [major] = process.versions.node.split('.').map(Number);
  if (major >= 26) return;
  process.stderr.write(
    `pgquorum needs Node 26 or newer, but this is ${process.versions.node}. ` +
      "Install a newer one from nodejs.org or from your system's packages.\n",
  );
  process.exit(1);
}

/**
 * Whether node_modules has every package from package-lock.json in the right version, according to npm's own record.
 */
function hasPackages() {
  const record = join(projectRoot, 'node_modules/.package-lock.json');
  if (!existsSync(record)) return false;
  const wanted = JSON.parse(readFileSync(join(projectRoot, 'package-lock.json'), 'utf8')).packages;
  const have = JSON.parse(readFileSync(record, 'utf8')).packages;
  return Object.entries(wanted).every(
    ([path, { version, optional }]) =>
      path === '' || have[path]?.version === version || (optional === true && have[path] === undefined),
  );
}

/** If npm fails, ends the process with its exit code. */
export async function installIfMissing() {
  if (!hasPackages()) {
    process.stderr.write('installing packages (npm ci)\n');
    // Install scripts of packages do not run, because some of them compile for a long time and the results are not used
    // here. `allowScripts` in package.json sets the same rule for a plain `npm ci`. `ignore-scripts` in .npmrc is not
    // used, because it would also keep `npm pack` from building.
    await npm(
      'ci',
      '--include=dev',
      '--ignore-scripts',
      '--prefer-offline',
      '--no-audit',
      '--no-fund',
      '--loglevel=error',
    );
  }
  linkCommand();
}

/** Lets `npx pgquorum` find the command in the checkout. bin.mjs says why package.json does not declare it. */
export function linkCommand() {
  const link = join(projectRoot, 'node_modules/.bin/pgquorum');
  mkdirSync(dirname(link), { recursive: true });
  try {
    symlinkSync('../../scripts/run.mjs', link);
  } catch (cause) {
    if (cause.code !== 'EEXIST') throw cause;
  }
}

async function npm(...args) {
  const npmScript = process.env.npm_execpath;
  const viaNode = /npm-cli\.c?js$/.test(npmScript ?? '');
  const stdio = ['ignore', 2, 2];
  const code = viaNode
    ? await runHere(process.execPath, [npmScript, ...args], { stdio })
    : await runHere('npm', args, { stdio });
  if (code === 0) return;
  process.stderr.write(`the packages could not be installed: npm ${args[0]} failed, see above\n`);
  process.exit(code);
}

/** For developer commands: prints what to do instead of installing packages. */
export async function requireInstalled() {
  requireNode();
  if (hasPackages()) return installIfMissing();
  process.stderr.write(
    'the packages are not installed, or not those of package-lock.json: run npm ci first\n',
  );
  process.exit(1);
}

/**
 * Compiles and bundles without type checks if a source file or a compiler setting has changed since the last build.
 * Ends the process if that fails.
 */
export async function buildIfStale() {
  const below = (...folders) => folders.flatMap((folder) => filesBelow(join(projectRoot, folder)));
  const ofConsole = below('apps/console');
  const sources = below('apps', 'libs', 'bench').filter(
    (file) => file.endsWith('.ts') && !file.endsWith('.test.ts') && !ofConsole.includes(file),
  );
  const settings = [
    'tsconfig.json',
    'tsconfig.build.json',
    'scripts/bundle.mjs',
    'scripts/bundle-console.mjs',
    'scripts/licenses.mjs',
    'package-lock.json',
    'node_modules/typescript/package.json',
  ].map((file) => join(projectRoot, file));
  await ifChanged('dist/.built-from', [...sources, ...settings], async () => {
    process.stderr.write('building\n');
    await buildStep('node_modules/typescript/bin/tsc', '-p', 'tsconfig.build.json', '--noCheck');
    await buildStep('scripts/bundle.mjs');
    removeOrphans(new Set(sources.map((file) => relative(projectRoot, file).replace(/\.ts$/, ''))));
  });
  // The console is also rebuilt when `sources` change, because it imports from libs. A change of the console alone does
  // not run tsc.
  await ifChanged('dist/console/.built-from', [...ofConsole, ...sources, ...settings], () =>
    buildStep('scripts/bundle-console.mjs'),
  );
}

/** Builds unless the file `record` says that the last build had the same inputs. */
async function ifChanged(record, inputs, build) {
  const builtFrom = join(projectRoot, record);
  const state = createHash('sha256');
  for (const file of inputs.sort((a, b) => (a < b ? -1 : 1))) {
    const { size, mtimeMs } = statSync(file);
    state.update(`${relative(projectRoot, file)} ${size} ${mtimeMs}\n`);
  }
  const fingerprint = state.digest('hex');
  if (existsSync(builtFrom) && readFileSync(builtFrom, 'utf8') === fingerprint) return;
  await build();
  mkdirSync(dirname(builtFrom), { recursive: true });
  writeFileSync(builtFrom, fingerprint);
}

async function buildStep(...args) {
  const code = await runHere(process.execPath, args, { stdio: ['ignore', 2, 2] });
  if (code === 0) return;
  process.stderr.write('the build failed, see above\n');
  process.exit(code);
}

/** Removes compiled files whose source file was deleted. Imports would still find them. */
function removeOrphans(kept) {
  const dist = join(projectRoot, 'dist');
  for (const file of filesBelow(dist)) {
    const source = relative(dist, file).replace(/\.(js|js\.map|d\.ts)$/, '');
    if (/\.(js|map|d\.ts)$/.test(file) && !kept.has(source) && !basename(file).startsWith('part-'))
      rmSync(file);
  }
}

export function filesBelow(folder) {
  if (!existsSync(folder)) return [];
  return readdirSync(folder, { withFileTypes: true }).flatMap((item) => {
    const path = join(folder, item.name);
    if (item.isDirectory()) return item.name === 'node_modules' ? [] : filesBelow(path);
    return item.isFile() ? [path] : [];
  });
}
