/** The questions of `pgquorum init`. They go to standard error, like everything that is not a result. */
import { randomBytes } from 'node:crypto';
import { isCancel, log, password, select, text } from '@clack/prompts';
import { editNodeUrl, nodeUrlMistake, parseNodeUrl } from '#core/platform/config/node-url.ts';
import { nodeAddress, type NodeAddress } from '#core/platform/config/settings.ts';
import { CommandError, exitCodes } from '#host/cli/exit.ts';

const output = process.stderr;

async function answerTo<Value>(question: Promise<Value>): Promise<Exclude<Value, symbol>> {
  const answer = await question;
  if (isCancel(answer))
    throw new CommandError('declined', 'nothing was written', { exitCode: exitCodes.usage });
  return answer as Exclude<Value, symbol>;
}

export async function askForNodes(): Promise<NodeAddress[]> {
  log.info('Each node is one database. Its role, pgquorum unless you name another, need not exist yet.', {
    output,
  });
  const nodes: NodeAddress[] = [];
  // One generated password serves all new roles, because nodes on the same server share their database role.
  const newPassword = randomBytes(18).toString('hex');
  for (;;) {
    const url = await askForAddress(nodes.length + 1, newPassword);
    if (url === undefined) return nodes;
    const usualName = `n${nodes.length + 1}`;
    const name = await answerTo(
      text({
        output,
        message: 'Name of the node (permanent)',
        placeholder: usualName,
        defaultValue: usualName,
        validate: (input) =>
          nodes.some((node) => node.name === (input || usualName))
            ? 'another node has this name'
            : nodeAddress.shape.name.safeParse(input || usualName).error?.issues[0]?.message,
      }),
    );
    const zone = await answerTo(
      text({
        output,
        message: 'Its zone (nodes that can fail together share one)',
        placeholder: 'default',
        defaultValue: 'default',
      }),
    );
    nodes.push({ name, url, zone, weight: 1 });
  }
}

function urlOf(address: string): string | undefined {
  const url = address.includes('://') ? address.trim() : `postgres://${address.trim()}`;
  const isWhole = /^postgres(ql)?:\/\/[^/?]*[^/?@]\/[^?]/.test(url) && nodeUrlMistake(url) === null;
  return isWhole ? url : undefined;
}

/** Undefined if the user has no further database. */
async function askForAddress(number: number, newPassword: string): Promise<string | undefined> {
  const url = urlOf(
    await answerTo(
      text({
        output,
        message: `Address of database ${number}${number === 1 ? '' : ' (empty if that was all)'}`,
        placeholder: 'host:5432/database',
        defaultValue: '',
        validate: (input = '') =>
          urlOf(input) !== undefined || (input === '' && number > 1)
            ? undefined
            : 'write host:port/database, or a URL that begins with postgres://',
      }),
    ),
  );
  if (url === undefined) return undefined;
  const parsed = parseNodeUrl(url)!;
  const username = parsed.username || 'pgquorum';
  const message = `Password of the role ${username} (empty for a new role: one is made up)`;
  const secret =
    parsed.password || encodeURIComponent((await answerTo(password({ output, message }))) || newPassword);
  return editNodeUrl(url, (edited) => Object.assign(edited, { username, password: secret }));
}

/** Returns the URL of an administrator of the server that has the node with `nodeUrl`. */
export async function askForAdministrator(nodeUrl: string, address: string): Promise<string> {
  const message = `Administrator of ${address}`;
  const role = await answerTo(text({ output, message, placeholder: 'postgres', defaultValue: 'postgres' }));
  const secret = await answerTo(password({ output, message: `Password of ${role} (it is not stored)` }));
  const login = { username: encodeURIComponent(role), password: encodeURIComponent(secret ?? '') };
  return editNodeUrl(nodeUrl, (edited) => Object.assign(edited, login, { pathname: '/postgres' }));
}

type Choice = 'run' | 'check' | 'save' | 'change';

export const askHowToGoOn = (hasScripts: boolean): Promise<Choice> =>
  answerTo(
    select<Choice>({
      output,
      message: 'Not all databases are ready',
      options: [
        ...(hasScripts ? [{ value: 'run' as const, label: 'Run the scripts now, as an administrator' }] : []),
        { value: 'check', label: 'Check again' },
        { value: 'save', label: 'Save them, and finish later' },
        { value: 'change', label: 'Enter the databases again' },
      ],
    }),
  );
