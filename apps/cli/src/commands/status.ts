/** `pgquorum status`. Asks the gateway if one is configured. Otherwise, or if that fails, reads the databases. */
import { wallClockMs } from '#core/platform/runtime.ts';
import type { PgquorumClient, PgquorumError } from '../../../../libs/client/index.ts';
import type { Cli } from '#host/cli/cli.ts';
import { command } from '#host/cli/command.ts';
import { CommandError, exitCodes } from '#host/cli/exit.ts';
import { failureOf, isUnanswered } from '#host/cli/failure.ts';
import { flag } from '#host/cli/options.ts';
import { allProblemsText, statusText, type Status } from '../status-text.ts';
import { widthOfStream } from '#host/cli/terminal.ts';

async function ofGateway(client: PgquorumClient, options = {}): Promise<Status> {
  // An API key without topology:read may read the health, but not the nodes or the lag. Those are then left out.
  const ifAllowed = (cause: PgquorumError): undefined => {
    if (cause.status !== 403) throw cause;
  };
  const [health, nodes = [], lag] = await Promise.all([
    client.cluster.health(options),
    client.cluster.nodes(options).catch(ifAllowed),
    client.replication.lag(options).catch(ifAllowed),
  ]);
  const found = { health, nodes, lagMs: lag?.maxMs ?? null };
  // If the cluster is not healthy, skip the witnesses, aliases and collections: the problems need the whole screen, and
  // should be shown without delay.
  if (health.status !== 'healthy') return found;
  const [aliases, collections, topology] = await Promise.all([
    client.aliases.list(options),
    client.collections.list(options),
    client.cluster.topology(options).catch(ifAllowed),
  ]);
  return {
    ...found,
    witnesses: topology?.nodes.flatMap(({ name, role }) => (role === 'witness' ? name : [])) ?? [],
    aliases,
    readOnly: collections.flatMap(({ name, definition }) => (definition.readOnly ? name : [])),
  };
}

async function read(cli: Cli): Promise<Status> {
  if (!cli.hasDatabases) return ofGateway(cli.client);
  const { url, nodes, discovery } = cli.settings;
  // If the settings name databases but no gateway, skip the gateway: a gateway on this machine may belong to another
  // cluster.
  if (url !== undefined || (nodes ?? discovery) === undefined)
    try {
      return await ofGateway(cli.client, { deadlineMs: 5000, retries: 0 });
    } catch (cause) {
      cli.signal.throwIfAborted();
      const what = isUnanswered(cause) ? 'does not answer' : `has failed (${failureOf(cause).code})`;
      cli.warn(`the gateway at ${cli.url} ${what}; reading the databases`);
    }
  const { readStatus } = await import('../direct/status.ts');
  using _ = cli.waitingInTerminal('the databases');
  return await readStatus(cli.settings).catch((cause: unknown) => {
    const failure = failureOf(cause);
    if (failure.code !== 'replicas_unavailable') throw cause;
    const hint =
      (nodes ?? discovery) === undefined
        ? 'These are the embedded nodes. If their process has ended, start it again with pgquorum up.'
        : 'pgquorum doctor checks each database. If they answer but lack the tables of pgquorum, the cluster ' +
          'is not initialized yet, or was uninstalled.';
    throw new CommandError(failure.code, failure.detail, { ...failure, hint });
  });
}

export const status = command({
  use: 'status',
  about: 'Show the health of the cluster, with the cause and the next step for each problem',
  details:
    'It also works while no gateway runs, if it knows the databases. The exit code is 1 if there is a problem.',
  options: { all: flag('Show every problem in full, instead of one screen') },
  examples: ['pgquorum status', 'pgquorum status --all --url https://gateway.example.com'],
  run: async ({ all }, cli) => {
    const found = await read(cli);
    const width = Math.min(100, widthOfStream(process.stdout));
    cli.print(
      found.health,
      all ? allProblemsText(found) : statusText(found, { width, nowMs: wallClockMs() }),
    );
    return found.health.status === 'healthy' ? exitCodes.done : exitCodes.failed;
  },
});
