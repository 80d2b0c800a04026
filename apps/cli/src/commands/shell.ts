/** The commands that show the settings and print the scripts for shell completion. */
import { command } from '#host/cli/command.ts';
import { exitCodes, usageError } from '#host/cli/exit.ts';
import { flag } from '#host/cli/options.ts';
import { widthOfStream } from '#host/cli/terminal.ts';
import { bold, dim, folded } from '#host/cli/text.ts';

export const settings = command({
  use: 'settings [word]',
  about: 'List the settings with their values, or explain those that contain a word',
  details:
    'A setting comes from the environment, or under the same name from pgquorum.yaml. The environment wins. ' +
    'Secrets are not printed.',
  options: { changed: flag('Only settings that differ from their default') },
  examples: ['pgquorum settings --changed', 'pgquorum settings kafka'],
  run: async ({ word, changed }, cli) => {
    const { describeSettings } = await import('../settings.ts');
    const { all, mistakes } = describeSettings();
    if (mistakes !== undefined) cli.warn(`showing the defaults, because ${mistakes}`);
    const exitCode = mistakes === undefined ? exitCodes.done : exitCodes.failed;
    const items = all
      .filter(({ name, about }) => `${name} ${about}`.toLowerCase().includes(word?.toLowerCase() ?? ''))
      .filter((setting) => !changed || setting.value !== setting.default);
    if (word === undefined) {
      cli.list(
        { items },
        {
          NAME: (setting) => setting.name,
          VALUE: (setting) => setting.value,
          ABOUT: (setting) => setting.about,
        },
        'none',
      );
      return exitCode;
    }
    if (items.length === 0) throw usageError(`no setting contains ${word}`, 'pgquorum settings lists all.');
    const width = Math.min(100, widthOfStream(process.stdout)) - 2;
    const texts = items.map(({ name, value, unit, about, default: fallback }) => {
      const usual = value === fallback ? '' : dim(` (default: ${fallback ?? 'unset'})`);
      const first = `${bold(name)}: ${value === null ? 'unset' : `${value} ${unit ?? ''}`.trim()}${usual}`;
      return [first, ...folded(about, width)].join('\n  ');
    });
    cli.print({ items }, texts.join('\n\n'));
    return exitCode;
  },
});

/**
 * The completion script for each shell. It passes the words before the cursor to `pgquorum complete`, and completes
 * file names if that returns no candidates.
 */
const scripts: Readonly<Record<string, string>> = {
  bash: `_pgquorum() {
  local word rest
  COMPREPLY=()
  while IFS=$'\\t' read -r word rest; do
    [[ -n $word ]] && COMPREPLY+=("$word")
  done < <(pgquorum complete -- "\${COMP_WORDS[@]:1:COMP_CWORD}" 2>/dev/null)
}
complete -o default -F _pgquorum pgquorum`,
  zsh: `#compdef pgquorum
_pgquorum() {
  local -a found
  found=(\${(f)"$(pgquorum complete -- "\${(@)words[2,CURRENT]}" 2>/dev/null)"})
  found=("\${(@)found/$'\\t'/:}")
  if [[ -n $found[1] ]]; then _describe pgquorum found; else _files; fi
}
if [[ $funcstack[1] == _pgquorum ]]; then _pgquorum; else compdef _pgquorum pgquorum; fi`,
  fish: `function __pgquorum
  set -l word (commandline -ct)
  set -l found (pgquorum complete -- (commandline -opc)[2..] "$word" 2>/dev/null)
  if test -n "$found"; printf '%s\\n' $found; else; __fish_complete_path "$word"; end
end
complete -c pgquorum -f -a '(__pgquorum)'`,
};

export const completion = command({
  use: 'completion <shell>',
  about: 'Print the script that completes commands, options and names in bash, zsh or fish',
  details: 'Put the line for your shell into its startup file.',
  examples: [
    'eval "$(pgquorum completion bash)"',
    'source <(pgquorum completion zsh)',
    'pgquorum completion fish | source',
  ],
  run: ({ shell }, cli) => {
    const script = Object.hasOwn(scripts, shell) ? scripts[shell] : undefined;
    if (script === undefined) throw usageError(`there is no completion for ${shell}: name bash, zsh or fish`);
    return cli.print({ shell, script }, script);
  },
});
