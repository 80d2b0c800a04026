/**
 * Collects the licenses of the packages in bundles. Nearly all licenses require that a copy of the code includes the
 * license text.
 */
import { existsSync, readFileSync, readdirSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';

/** `results` are those of esbuild, with `metafile`. Their paths begin at `root`. */
export function writeLicenses(file, { root, results }) {
  const folders = results
    .flatMap(({ metafile }) => Object.keys(metafile.inputs))
    .flatMap((input) => /^.*node_modules\/(@[^/]+\/)?[^/]+/.exec(input)?.[0] ?? []);
  const notices = [...new Set(folders)].map((folder) => noticeOf(join(root, folder)));
  writeFileSync(file, [...new Set(notices)].sort((a, b) => (a < b ? -1 : 1)).join(`\n${'-'.repeat(80)}\n\n`));
}

function noticeOf(folder) {
  const { name, version, license, author } = JSON.parse(readFileSync(join(folder, 'package.json'), 'utf8'));
  // unpdf keeps the licenses of PDF.js, which it contains, in a folder.
  const texts = [folder, join(folder, 'dist/licenses')]
    .filter((place) => existsSync(place))
    .flatMap((place) => readdirSync(place, { withFileTypes: true }))
    .filter((entry) => entry.isFile() && /^(licen[cs]e|copying|notice)/i.test(entry.name))
    .map((entry) => readFileSync(join(entry.parentPath, entry.name), 'utf8').trim());
  const none = `The package has no file with its license. Its author: ${author?.name ?? author ?? 'not named'}`;
  return `${name} ${version} (${license})\n\n${texts.join('\n\n') || none}\n`;
}
