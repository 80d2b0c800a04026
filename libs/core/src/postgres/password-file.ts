/** The password file of libpq, with lines of the form `host:port:database:role:password`. Pure. */

export interface Login {
  readonly host: string;
  readonly port: number;
  readonly database: string;
  readonly role: string;
}

const field = String.raw`((?:\\.|[^:\\])*)`;
const linePattern = new RegExp(`^(?!#)${Array.from({ length: 5 }, () => field).join(':')}`);
const unescaped = (text: string): string => text.replaceAll(/\\(.)/g, '$1');

/**
 * libpq takes the first line that matches. This function also takes later lines that differ from it only in the
 * password, so that the file can have the old and the new one.
 */
export function passwordsIn(text: string, { host, port, database, role }: Login): string[] {
  const wanted = [[host, ...(host.startsWith('/') ? ['localhost'] : [])], [String(port)], [database], [role]];
  const matching = text
    .split(/\r?\n/)
    .map((line) => linePattern.exec(line)?.slice(1) ?? [])
    .filter(
      (fields) =>
        fields.length > 0 &&
        wanted.every((values, at) => fields[at] === '*' || values.includes(unescaped(fields[at]!))),
    );
  return matching
    .filter((fields) => wanted.every((_, at) => fields[at] === matching[0]![at]))
    .map((fields) => unescaped(fields[4]!));
}
