/** The commands for the simulated network between the embedded nodes. */
import type { EmbeddedLink, EmbeddedLinkChange } from '../../../../libs/client/index.ts';
import type { Cli } from '#host/cli/cli.ts';
import { command } from '#host/cli/command.ts';
import { usageError } from '#host/cli/exit.ts';

function show(cli: Cli, items: readonly EmbeddedLink[]): void {
  const table = cli.table(items, {
    ZONES: ({ zones }) => zones.join(' '),
    'ROUND TRIP': ({ roundTripMs }) => `${roundTripMs} ms`,
    STATE: (link) => (link.cut ? 'cut' : 'up'),
  });
  cli.print(items, items.length > 0 ? table : 'no regions are simulated: see PGQUORUM_ROUND_TRIP_MS');
}

const change = async (cli: Cli, body: EmbeddedLinkChange): Promise<void> =>
  show(cli, (await cli.client.embedded.changeLinks(body)).items);

const cut = command({
  use: 'cut <zones...>',
  about: 'Cut one zone off, or cut the link between two',
  examples: ['pgquorum links cut z3', 'pgquorum links cut z2 z3'],
  run: ({ zones }, cli) => change(cli, { zones, cut: true }),
});

const heal = command({
  use: 'heal [zones...]',
  about: 'Heal all links, those of one zone, or the link between two',
  examples: ['pgquorum links heal'],
  run: ({ zones }, cli) => change(cli, { zones, cut: false }),
});

const delay = command({
  use: 'delay <ms> [zones...]',
  about: 'Set the round trip of all links, of those of one zone, or between two',
  examples: ['pgquorum links delay 150 z3'],
  run: ({ ms, zones }, cli) => {
    if (!/^\d+$/.test(ms)) throw usageError('write the round trip as a number of milliseconds, such as 150');
    return change(cli, { zones, roundTripMs: Number(ms) });
  },
});

export const links = command({
  use: 'links',
  about: 'Show the simulated links between the zones of the embedded nodes',
  details: 'Start the cluster with PGQUORUM_ROUND_TRIP_MS, which may be 0. The gateway is in zone z1.',
  commands: [cut, heal, delay],
  examples: ['pgquorum links', 'pgquorum links cut z3'],
  run: async (_, cli) => show(cli, await cli.client.embedded.links()),
});
