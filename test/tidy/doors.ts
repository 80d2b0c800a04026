/**
 * A "room" is a top-level folder of libs/core/src. Its "doors" are the files that other rooms and the applications may
 * import. The README of a room lists its doors, or says that the room is open: then all its files may be imported.
 */
import { isDoorFile, isProduct, roomOf, rooms } from './rooms.ts';
import { importsOf, target, type ProjectFile } from './tree.ts';

export const doorsOf = (files: readonly ProjectFile[]): string[] =>
  rooms.flatMap((room) => {
    const readme = files.find(({ path }) => path === `libs/core/src/${room}/README.md`);
    const [, listed = ''] = readme?.text.split('\n## Doors\n') ?? [];
    return [...listed.matchAll(/`([^`]+\.ts)`/g)].map(([, name]) => `libs/core/src/${room}/${name}`);
  });

const openRooms = (files: readonly ProjectFile[]): number[] =>
  files
    .filter(({ path, text }) => path.endsWith('/README.md') && text.includes('This room is open'))
    .map(({ path }) => roomOf(path));

/** Returns the imports of another room's files that are not doors, and the unused doors. Tests may import anything. */
export function doorViolations(files: readonly ProjectFile[]): string[] {
  const doors = doorsOf(files);
  const open = openRooms(files);
  const entries = files
    .filter(({ path }) => isProduct(path) && !path.startsWith('libs/testing/'))
    .flatMap((file) => importsOf(file).map(({ from }) => ({ by: file.path, to: target(file, from) })))
    .filter(({ by, to }) => roomOf(to) !== -1 && roomOf(to) !== roomOf(by));
  return [
    ...entries
      .filter(({ to }) => !doors.includes(to) && !open.includes(roomOf(to)))
      .map(({ by, to }) => `${by}: imports ${to}, which the README of its room does not list as a door`),
    ...doors
      .filter((door) => !entries.some(({ to }) => to === door))
      .map((door) => `${door}: no other room imports this door, so take it out of the README`),
  ];
}

/** Returns the names that an `index.ts` exports, and that no file imports from it. */
export function unusedOffers(files: readonly ProjectFile[]): string[] {
  const namesIn = (file: ProjectFile, statement: RegExp) =>
    [...file.text.matchAll(statement)].flatMap(([, names, from]) =>
      names!.split(',').flatMap((specifier) => {
        const name = /^\s*(?:type )?(\w+)/.exec(specifier)?.[1];
        return name === undefined ? [] : { name, from: target(file, from!) };
      }),
    );
  const taken = new Set(
    files
      .flatMap((file) => namesIn(file, /^(?:import|export) (?:type )?\{([^}]*)\} from '([^']+)'/gm))
      .map(({ name, from }) => `${from}: ${name}`),
  );
  return files
    .filter(({ path }) => isDoorFile(path))
    .flatMap((door) =>
      namesIn(door, /^export (?:type )?\{([^}]*)\} from '([^']+)'/gm).map(
        ({ name }) => `${door.path}: ${name}`,
      ),
    )
    .filter((offer) => !taken.has(offer));
}
