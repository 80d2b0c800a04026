/**
 * Many clients use three gateways and five nodes. Nodes are killed, frozen, disconnected from each other, stop
 * answering and return. Every write that was acknowledged at QUORUM or ALL must be visible to every later read at
 * QUORUM. A read with a token must see its write. At the end every node must have seen every acknowledged write.
 * PGQUORUM_TEST_SEED repeats the random choices, but not the timing.
 */
import { mkdtemp, rm } from 'node:fs/promises';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { setTimeout as sleep } from 'node:timers/promises';
import { expect, test } from '@jest/globals';
import { foundOn } from '#testing/cluster.pg.ts';
import { startServers, type Servers } from '#testing/servers.pg.ts';
import { eventually } from '#testing/wait.ts';
import { Prng } from '../simulation/prng.ts';
import { AppProcess } from '../harness/processes.ts';
import { FaultProxy } from '#embedded/fault-proxy.ts';
import { startGateway } from '../support/gateway-fixture.ts';
import { problemsOf, type Event } from './history/check.ts';
import { runClient } from './history/clients.ts';

const long = process.env['PGQUORUM_TEST_LONG'] === '1';
const seed = Number(process.env['PGQUORUM_TEST_SEED'] ?? Math.floor(Math.random() * 2 ** 31));
const writingMs = long ? 180_000 : 20_000;
/** The pause between two faults if the normal time was not enough. */
const peaceMs = 3000;
const [count, gatewaysCount, clientsCount] = [5, 3, 9];

interface World {
  readonly servers: Servers;
  /** The proxies through which each gateway connects to each node. */
  readonly links: readonly (readonly FaultProxy[])[];
  /** The proxies through which changes are replicated between the nodes. */
  readonly between: readonly FaultProxy[];
  readonly random: Prng;
}

const faults: Readonly<Record<string, (world: World) => Promise<void>>> = {
  'a node is killed and comes back': async ({ servers, random }) => {
    const server = servers.nodes[random.below(count)]!;
    await server.kill9();
    await sleep(500 + random.below(1500));
    await server.start();
  },
  'a node is frozen': async ({ servers, random }) => {
    const server = servers.nodes[random.below(count)]!;
    server.signal('SIGSTOP');
    await sleep(500 + random.below(2000));
    server.signal('SIGCONT');
  },
  'a node is parted from the others': async ({ between, random }) => {
    const link = between[random.below(count)]!;
    link.blackHole();
    await sleep(500 + random.below(2000));
    link.heal();
  },
  'a node falls silent for all': async ({ links, random }) => {
    const place = random.below(count);
    for (const ofGateway of links) ofGateway[place]!.blackHole();
    await sleep(500 + random.below(2000));
    for (const ofGateway of links) ofGateway[place]!.heal();
  },
  'a gateway loses two nodes': async ({ links, random }) => {
    const ofGateway = links[random.below(gatewaysCount)]!;
    const first = random.below(count);
    const cut = [first, (first + 1 + random.below(count - 1)) % count].map((place) => ofGateway[place]!);
    for (const link of cut) {
      link.refuse = true;
      link.reset();
    }
    await sleep(500 + random.below(2000));
    for (const link of cut) link.heal();
  },
  'connections are lost': async ({ links, random }) => {
    links[random.below(gatewaysCount)]![random.below(count)]!.reset();
    await sleep(100);
  },
};

test(
  'no acknowledged write is missed by a later read, whatever dies meanwhile',
  async () => {
    process.stderr.write(`history: PGQUORUM_TEST_SEED=${seed}\n`);
    const random = new Prng(seed);
    await using stack = new AsyncDisposableStack();
    const servers = stack.use(await startServers({ count: count }));
    const cluster = stack.use(await foundOn(servers.nodes, { cluster: 'history', collections: ['docs'] }));
    const folder = await mkdtemp(join(tmpdir(), 'pgquorum-history-'));
    stack.defer(() => rm(folder, { recursive: true, force: true }));
    const linksOf = (): Promise<FaultProxy[]> =>
      Promise.all(servers.nodes.map(({ url }) => FaultProxy.beforeUrl(url)));
    const between = await linksOf();
    const replicator = new AppProcess(
      'replicator',
      {
        PGQUORUM_NODES: JSON.stringify(
          servers.nodes.map(({ name, url, zone }, place) => ({
            name,
            url: between[place]!.through(url),
            zone,
          })),
        ),
        PGQUORUM_CLUSTER: 'history',
        PGQUORUM_HEARTBEAT_INTERVAL_MS: '200',
      },
      join(folder, 'replicator.log'),
      { restarts: true },
    );
    replicator.start();
    stack.defer(async () => void (await replicator.kill('SIGTERM')));
    const links = await Promise.all(Array.from({ length: gatewaysCount }, linksOf));
    const all = [...links.flat(), ...between];
    for (const link of all) stack.use(link);
    const gateways = await Promise.all(
      links.map((ofGateway) =>
        startGateway({
          nodes: servers.nodes.map((node, place) => ({ ...node, url: ofGateway[place]!.through(node.url) })),
          cluster: 'history',
        }),
      ),
    );
    for (const gateway of gateways) stack.use(gateway);

    const history: Event[] = [];
    const end = performance.now() + writingMs;
    // A history with few operations proves little. So a busy machine gets more time and longer pauses between faults.
    const isEnough = (): boolean => {
      const done = history.filter((event) => event.kind !== 'read' && event.outcome === 'ok').length;
      const strong = history.filter((event) => event.kind === 'read' && event.level !== 'one').length;
      return Math.min(done, strong) > 60;
    };
    const until = (): boolean =>
      performance.now() > end && (isEnough() || performance.now() > end + 30 * writingMs);
    const clients = Array.from({ length: clientsCount }, (_, at) =>
      runClient({
        name: `c${at}`,
        gateways,
        random: new Prng(seed + at + 1),
        until,
        note: (event) => history.push(event),
      }),
    );
    const happened = new Map<string, number>();
    while (!until()) {
      const names = Object.keys(faults);
      const name = names[random.below(names.length)]!;
      await faults[name]!({ servers, links, between, random });
      happened.set(name, (happened.get(name) ?? 0) + 1);
      await sleep(random.below(800) + (performance.now() > end ? peaceMs : 0));
    }
    await Promise.all(clients);
    for (const link of all) link.heal();

    const acknowledged = history.flatMap((event) =>
      event.kind !== 'read' && event.outcome === 'ok' ? [event] : [],
    );
    const strongReads = history.filter((event) => event.kind === 'read' && event.level !== 'one');
    const byToken = history.filter((event) => event.kind === 'read' && event.token !== null);
    process.stderr.write(
      `history: ${acknowledged.length} writes acknowledged, ${strongReads.length} reads at QUORUM and ALL, ` +
        `${byToken.length} by token; ` +
        `${[...happened].map(([name, times]) => `${times} times ${name}`).join(', ')}\n`,
    );
    expect(problemsOf(history)).toEqual([]);
    expect(Math.min(acknowledged.length, strongReads.length)).toBeGreaterThan(50);
    expect(byToken.length).toBeGreaterThan(5);

    const dots = acknowledged.map(({ key, version }) => [key, ...version!.text.split('.')] as const);
    await eventually(
      'every node has seen every acknowledged write',
      async () => {
        for (const place of servers.nodes.keys()) {
          const missing = await cluster.query(
            place,
            `select u.* from unnest($1::text[], $2::text[], $3::bigint[]) u(key, origin, counter) left
              join pgquorum.version_docs v on v.id = u.key
             where coalesce((coalesce(v.seen, v.clock) ->> u.origin)::bigint, 0) < u.counter`,
            [
              dots.map(([key]) => key),
              dots.map(([, origin]) => origin),
              dots.map(([, , counter]) => counter),
            ],
          );
          if (missing.length > 0)
            throw new Error(`${servers.nodes[place]!.name} lacks ${JSON.stringify(missing.slice(0, 3))}`);
        }
        return true;
      },
      // A connection that has lost data is closed after 30 seconds, and one on which values are re-read after a minute.
      { everyMs: 200 },
    );
  },
  writingMs + 600_000,
);
