#!/usr/bin/env node
/**
 * Builds the console into dist/console: a page, and assets whose names contain a hash of their content. Each text file
 * also gets compressed copies. A running gateway serves the new files at once.
 */
import { mkdirSync, rmSync, writeFileSync } from 'node:fs';
import { basename, dirname, join } from 'node:path';
import { fileURLToPath } from 'node:url';
import { brotliCompressSync, constants, gzipSync } from 'node:zlib';
import { build } from 'esbuild';
import { writeLicenses } from './licenses.mjs';

const root = dirname(dirname(fileURLToPath(import.meta.url)));
const folder = join(root, 'dist/console');

/**
 * An unused file of hyparquet-compressors would compile WebAssembly, which the console's Content Security Policy
 * forbids. This plugin lets esbuild drop that file.
 */
const withoutWasm = {
  name: 'without-wasm',
  setup: ({ onResolve }) =>
    onResolve({ filter: /^\.\/compressors\.js$/ }, ({ path, resolveDir }) => ({
      path: join(resolveDir, path),
      sideEffects: false,
    })),
};

/** Only the text of a PDF is read, so the decoders for its pictures would never be loaded. They have 900 kB. */
const withoutPictures = {
  name: 'without-pictures',
  setup: ({ onResolve }) => onResolve({ filter: /^\.\/pdfjs-(jbig2|openjpeg)/ }, () => ({ external: true })),
};

const { outputFiles, metafile } = await build({
  absWorkingDir: root,
  entryPoints: { console: 'apps/console/src/main.tsx', favicon: 'apps/console/favicon.svg' },
  tsconfig: 'apps/console/tsconfig.json',
  outdir: join(folder, 'assets'),
  entryNames: '[name]-[hash]',
  chunkNames: 'part-[hash]',
  assetNames: '[name]-[hash]',
  loader: { '.woff2': 'file', '.svg': 'copy' },
  alias: { 'csv-parse': 'csv-parse/browser/esm' },
  plugins: [withoutWasm, withoutPictures],
  bundle: true,
  // With splitting, the code that reads import files is loaded only when a user drops a file on the page.
  splitting: true,
  minify: true,
  format: 'esm',
  target: 'es2023',
  write: false,
  metafile: true,
  logLevel: 'warning',
});

/** The addresses are relative, so that a proxy can serve the gateway below a path. */
const names = outputFiles.map(({ path }) => basename(path)).filter((name) => !name.startsWith('part-'));
const asset = (ending) => `assets/${names.find((name) => name.endsWith(ending))}`;

const page = `<!doctype html>
<html lang="en">
  <head>
    <meta charset="utf-8">
    <meta name="viewport" content="width=device-width, initial-scale=1">
    <meta name="color-scheme" content="light dark">
    <title>pgquorum</title>
    <link rel="icon" href="${asset('.svg')}" type="image/svg+xml">
    <link rel="stylesheet" href="${asset('.css')}">
    <script type="module" src="${asset('.js')}"></script>
  </head>
  <body><noscript>The console of pgquorum needs JavaScript.</noscript></body>
</html>
`;

rmSync(folder, { recursive: true, force: true });
mkdirSync(join(folder, 'assets'), { recursive: true });
for (const { path, contents } of outputFiles) {
  writeFileSync(path, contents);
  if (path.endsWith('.woff2')) continue;
  writeFileSync(`${path}.gz`, gzipSync(contents));
  writeFileSync(
    `${path}.br`,
    brotliCompressSync(contents, { params: { [constants.BROTLI_PARAM_QUALITY]: 9 } }),
  );
}
writeFileSync(join(folder, 'index.html'), page);
writeLicenses(join(folder, 'licenses.txt'), { root, results: [{ metafile }] });
