/** Generates docs/reference/commands.md from the catalog. Pure. */
import { wrapped } from '#core/platform/wrapped.ts';
import { nameOf, type Catalog, type Command } from '#host/cli/command.ts';
import { aboutOption, flagsOf, ownOptions, shown } from './help.ts';
import { globalOptions, type Option } from '#host/cli/options.ts';

/** Puts options and placeholders into backticks. Markdown would otherwise read `<name>` as an HTML tag. */
const prose = (text: string): string => text.replaceAll(/(?<![\w`])(--[a-z-]+|@file|@-|\S*<\w+>)/g, '`$1`');

const optionList = (options: readonly (readonly [string, Option<unknown>])[]): string =>
  options
    .map((option) => wrapped(`- \`${flagsOf(option)}\`: ${prose(aboutOption(option[1]))}.`, '  '))
    .join('\n');

function sections(command: Command, parents: readonly string[]): string[] {
  const { use, about, details, examples, commands = [], run } = command;
  const inner = shown(commands).flatMap((subcommand) => sections(subcommand, [...parents, nameOf(command)]));
  // A group shows no options or examples of its own: they would repeat those of its subcommands.
  const isGroup = run === undefined || commands.some((subcommand) => subcommand.run === run);
  const own = isGroup ? [] : [optionList(ownOptions(command)), ['```sh', ...examples, '```'].join('\n')];
  const heading = `${parents.length === 0 ? '###' : '####'} \`${[...parents, use].join(' ')}\``;
  return [heading, wrapped(prose(`${about}. ${details ?? ''}`.trim()), ''), ...own, ...inner].filter(
    (part) => part !== '',
  );
}

export function commandsDocument(catalog: Catalog): string {
  const parts = Object.entries(catalog).flatMap(([title, commands]) => [
    `## ${title}`,
    ...shown(commands).flatMap((command) => sections(command, [])),
  ]);
  return `# Commands

This page is generated from \`apps/cli/src/commands\`. \`pgquorum help <command>\` prints the same. In a project
that has the package, write \`npx pgquorum\`.

Every command has these options:

${optionList(Object.entries(globalOptions))}

| exit code | meaning                                                                                            |
| --------- | -------------------------------------------------------------------------------------------------- |
| 0         | done                                                                                               |
| 1         | failed; also \`status\` with a problem, \`doctor\` with an error, and \`verify\` with a difference       |
| 2         | wrong usage, or a question that was not answered with yes; nothing was changed                     |
| 3         | not reached in time: no gateway answers, too few replicas have answered, or \`--timeout\` has passed |

- **Output.** Results go to standard output, and everything else to standard error. Tables are shortened only for a
  terminal. \`NO_COLOR\` switches colors off. Control characters of rows are printed as \`\\u001b\`.
- **JSON.** With \`--json\`, a result is one line, and a stream has one line for each item. A failure is the line
  \`{"error": {"code", "detail", "hint"}}\` on standard error, with a [code](errors.md) or \`usage\`.
- **Questions.** A command asks before it destroys more than the rows that you name. Without a terminal, and with
  \`--json\`, it never asks: it needs \`--yes\` then.
- **Jobs.** A command waits for its [job](jobs.md) and shows the progress. Ctrl-C cancels the job. After
  \`--no-wait\` or \`--timeout\` the job goes on, and \`pgquorum jobs wait <id>\` follows it.
- **Secrets.** Other users of a machine can see arguments. For a key, the URL of a database, or any JSON, write
  \`@file\` instead, or \`@-\` for standard input.

${parts.join('\n\n')}
`;
}
