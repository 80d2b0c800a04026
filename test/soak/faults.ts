/**
 * The faults of a run. They are drawn like cards, so each kind comes once before any comes again. Each fault ends by
 * itself. The next one does not wait until the cluster has recovered, and sometimes two happen at once.
 */
import { isUnreachable } from '#core/postgres/classify.ts';
import { query } from '#testing/query.pg.ts';
import { eventually } from '#testing/wait.ts';
import type { Choice } from '../fuzz/choice.ts';
import { dropSlot } from '../guarantees/mixed/faults.ts';
import { pause } from './journal.ts';
import { preferBroker } from './priority.ts';
import { clockPlace, cluster, distances, regionNames, type Program, type Scene } from './scene.ts';

interface Turn {
  readonly scene: Scene;
  readonly choice: Choice;
  /** Says what the fault has hit, and waits for as long as it lasts. */
  readonly lasts: (victim: string) => Promise<void>;
}

interface Fault {
  /** Two faults happen at once only if they use different things. */
  readonly uses: readonly ('gateway' | 'replicator' | 'server' | 'broker' | 'links')[];
  run(turn: Turn): Promise<void>;
}

/** The first gateway and the first replicator are never ended. A restart would hide a leak of memory. */
const mortal = (programs: readonly Program[]): readonly Program[] => programs.slice(1);

async function restart({ lasts }: Turn, program: Program, signal: 'SIGKILL' | 'SIGTERM'): Promise<void> {
  const code = await program.end(signal);
  await lasts(program.name);
  await program.start();
  if (signal === 'SIGTERM' && code !== 0) throw new Error(`${program.name} has stopped with code ${code}`);
}

interface Freezable {
  signal(signal: 'SIGSTOP' | 'SIGCONT'): void;
}

async function freeze({ lasts }: Turn, victim: Freezable, name: string): Promise<void> {
  victim.signal('SIGSTOP');
  await lasts(name);
  victim.signal('SIGCONT');
}

const freezeOneOf = (turn: Turn, list: readonly (Freezable & { readonly name: string })[]): Promise<void> => {
  const victim = turn.choice.of(list);
  return freeze(turn, victim, victim.name);
};

async function restartServer({ scene, choice, lasts }: Turn, how: 'kill' | 'stop'): Promise<void> {
  const server = choice.of(scene.servers);
  if (!server.isRunning) scene.journal.find('a process has ended by itself', server.name);
  await (how === 'kill' ? server.kill9() : server.stop('fast'));
  await lasts(server.name);
  await server.start();
}

/** Runs statements on a node, as soon as it is up. */
async function onNode(
  { scene, choice, lasts }: Turn,
  work: (server: Scene['servers'][number]) => Promise<unknown>,
) {
  const server = choice.of(scene.servers);
  const once = () =>
    work(server).then(
      () => ({}),
      (cause: unknown) => (isUnreachable(cause) ? null : { cause }),
    );
  const outcome = await eventually(`${server.name} answers`, once);
  if ('cause' in outcome) throw outcome.cause;
  await lasts(server.name);
}

const kinds: Readonly<Record<string, Fault>> = {
  'gateway killed': {
    uses: ['gateway'],
    run: (turn) => restart(turn, turn.choice.of(mortal(turn.scene.gateways)), 'SIGKILL'),
  },
  'gateway frozen': { uses: ['gateway'], run: (turn) => freezeOneOf(turn, turn.scene.gateways) },
  'replicator killed': {
    uses: ['replicator'],
    run: (turn) => restart(turn, turn.choice.of(mortal(turn.scene.replicators)), 'SIGKILL'),
  },
  'replicator frozen': { uses: ['replicator'], run: (turn) => freezeOneOf(turn, turn.scene.replicators) },
  'server killed': { uses: ['server'], run: (turn) => restartServer(turn, 'kill') },
  'server restarted': { uses: ['server'], run: (turn) => restartServer(turn, 'stop') },
  'server frozen': { uses: ['server'], run: (turn) => freezeOneOf(turn, turn.scene.servers) },
  'broker killed': {
    uses: ['broker'],
    run: async ({ scene, choice, lasts }) => {
      const at = choice.below(regionNames.length);
      const broker = scene.brokers[at]!;
      if (!broker.isRunning) scene.journal.find('a process has ended by itself', `broker ${regionNames[at]}`);
      await broker.kill9();
      await lasts(regionNames[at]!);
      // Without its priority, a broker needs more than five minutes to start on a busy machine.
      const running = eventually('the broker runs', () => broker.isRunning);
      await Promise.all([broker.start(), running.then(() => preferBroker(broker))]);
    },
  },
  'broker frozen': {
    uses: ['broker'],
    run: (turn) => {
      const at = turn.choice.below(regionNames.length);
      return freeze(turn, turn.scene.brokers[at]!, regionNames[at]!);
    },
  },
  'region cut off': {
    uses: ['links', 'broker'],
    run: async (turn) => {
      const { regions, brokers } = turn.scene;
      const at = turn.choice.below(regionNames.length);
      const region = regionNames[at]!;
      regions.cutOff(region);
      // Brokers reach each other directly. For the others, a frozen one is the same as one that is cut off.
      await freeze(turn, brokers[at]!, region);
      regions.reconnect();
      // The proxy cannot send lost data again, as TCP would.
      for (const link of regions.linksOf(region)) link.reset();
    },
  },
  'link slow': {
    uses: ['links'],
    run: async ({ scene, choice, lasts }) => {
      const { between } = choice.of(distances);
      const roundTripMs = choice.between(300, 1000);
      scene.regions.shape({ roundTripMs, jitterMs: 100, bytesPerSecond: 50_000 }, between);
      await lasts(`${between.join(' to ')}, ${roundTripMs} ms`);
      scene.restoreDistances();
    },
  },
  'connections between regions cut': {
    uses: ['links'],
    run: async ({ scene, choice, lasts }) => {
      const region = choice.of(regionNames);
      for (const link of scene.regions.linksOf(region)) link.reset();
      await lasts(region);
    },
  },
  'sessions of a node ended': {
    uses: ['server'],
    run: (turn) =>
      onNode(turn, (server) =>
        query(
          server,
          `select pg_terminate_backend(pid) from pg_stat_activity where application_name ~ '^pgquorum'`,
        ),
      ),
  },
  'slot dropped': {
    uses: ['server'],
    run: (turn) =>
      onNode(turn, (server) => dropSlot({ cluster }, server, () => turn.choice.below(100) / 100)),
  },
  'clock wrong': {
    uses: ['server'],
    run: async ({ scene, choice, lasts }) => {
      const server = scene.servers[clockPlace]!;
      const restartWith = async (offset: string): Promise<void> => {
        await server.stop('fast');
        scene.clock.FAKETIME = offset;
        await server.start();
      };
      const offset = `${choice.of(['-', '+'])}${choice.between(2, 45)}`;
      await restartWith(offset);
      await lasts(`${server.name}, ${offset} s`);
      await restartWith('+0');
    },
  },
};

/** Runs until the signal aborts. */
export async function injectFaults(scene: Scene, choice: Choice, signal: AbortSignal) {
  const { journal } = scene;
  const names = Object.keys(kinds);
  let turns = 0;
  const run = (name: string): Promise<unknown> => {
    const own = choice.fork((turns += 1));
    const seconds = own.between(2, 45);
    const lasts = (victim: string): Promise<void> => {
      journal.faults[name] = (journal.faults[name] ?? 0) + 1;
      journal.say(`fault: ${name}: ${victim}, for ${seconds} s`);
      return pause(seconds * 1000, signal);
    };
    return journal.guard(`the fault "${name}" has failed`, () =>
      kinds[name]!.run({ scene, choice: own, lasts }),
    );
  };
  for (let deck: string[] = []; ;) {
    await pause(choice.between(20, 120) * 1000, signal);
    if (signal.aborted) return;
    if (deck.length === 0) deck = choice.some(names, names.length);
    const drawn = [deck.pop()!];
    const fits = (name: string): boolean =>
      !kinds[name]!.uses.some((one) => kinds[drawn[0]!]!.uses.includes(one));
    if (choice.chance(25) && deck.length > 0 && fits(deck.at(-1)!)) drawn.push(deck.pop()!);
    await Promise.all(drawn.map(run));
  }
}
