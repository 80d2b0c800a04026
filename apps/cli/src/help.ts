/** The help of the program and of each command. Pure. */
import { nameOf, type Catalog, type Command } from '#host/cli/command.ts';
import { globalOptions, noWait, yes, type Option } from '#host/cli/options.ts';
import { bold, folded } from '#host/cli/text.ts';

type NamedOption = readonly [name: string, option: Option<unknown>];

export const ownOptions = ({ options, destroys, startsJob }: Command): NamedOption[] =>
  Object.entries({ ...options, ...(startsJob === true && { noWait }), ...(destroys === true && { yes }) });

export const longOf = (name: string): string =>
  `--${name.replaceAll(/[A-Z]/g, (letter) => `-${letter.toLowerCase()}`)}`;

export const flagsOf = ([name, { short, value }]: NamedOption): string =>
  `${short === undefined ? '' : `-${short}, `}${longOf(name)}${value === undefined ? '' : ` <${value}>`}`;

export const aboutOption = ({ about, isRequired }: Option<unknown>): string =>
  isRequired === true ? `${about} (required)` : about;

export const shown = (commands: readonly Command[] = []): Command[] =>
  commands.filter(({ hidden }) => hidden !== true);

export const helpHint = (path: readonly string[]): string =>
  path.length === 0
    ? 'pgquorum help lists all commands.'
    : `pgquorum help ${path.join(' ')} shows the arguments.`;

const width = 100;

function terms(entries: readonly (readonly [term: string, about: string])[], termMax = 30): string[] {
  const column = Math.max(12, ...entries.map(([term]) => term.length).filter((length) => length <= termMax));
  return entries.flatMap(([term, about]) => {
    const lines = folded(about, width - column - 4).map((line) => `${' '.repeat(column + 2)}${line}`);
    return term.length > column
      ? [term, ...lines]
      : [`${term}${lines[0]!.slice(term.length)}`, ...lines.slice(1)];
  });
}

const section = (title: string, lines: readonly string[]): string[] =>
  lines.length === 0 ? [] : ['', bold(title), ...lines.map((line) => `  ${line}`)];

const optionLines = (options: readonly NamedOption[]): string[] =>
  terms(options.map((option) => [flagsOf(option), aboutOption(option[1])]));

/** `parents` has the words before the command's own name. */
export function commandHelp(parents: readonly string[], command: Command): string {
  const { use, about, details, commands, examples, run } = command;
  const options = ownOptions(command);
  const before = ['pgquorum', ...parents].join(' ');
  const usage = [
    ...(run === undefined ? [] : [`${before} ${use}${options.length > 0 ? ' [options]' : ''}`]),
    ...(commands === undefined ? [] : [`${before} ${nameOf(command)} <command>`]),
  ];
  return [
    ...folded(`${about}. ${details ?? ''}`.trim(), width),
    ...section('Usage', usage),
    ...section('Commands', terms(shown(commands).map((subcommand) => [subcommand.use, subcommand.about]))),
    ...section('Options', optionLines(options)),
    ...section('Examples', examples),
    '',
    'pgquorum help lists the options of all commands, such as --json and --url.',
  ].join('\n');
}

/** The help of the whole program. It lists only the names of the commands, so that all fit on a screen. */
export function programHelp(catalog: Catalog): string {
  const sections = Object.entries(catalog).map(
    ([title, commands]) => [title, shown(commands).map(nameOf).join(', ')] as const,
  );
  return [
    'pgquorum runs a cluster of PostgreSQL databases with pgvector, each of which takes writes.',
    ...section('Commands', terms(sections)),
    ...section('Options of all commands', optionLines(Object.entries(globalOptions))),
    ...section('Examples', terms(firstSteps, width / 2)),
    '',
    'pgquorum help <command> explains a command, and pgquorum settings lists the settings.',
    'Exit codes: 0 done, 1 failed, 2 wrong usage, 3 not reached in time.',
  ].join('\n');
}

export const firstSteps = [
  ['pgquorum up', 'Run a cluster of three nodes on this machine'],
  ['pgquorum collections create docs --dimension 3', 'Create a collection'],
  ["pgquorum put docs a --embedding '[1, 0, 0]'", 'Write a row'],
  ['pgquorum search docs --like a', 'Find its neighbours'],
  ['pgquorum status', 'See the health, and what to do'],
] as const;
