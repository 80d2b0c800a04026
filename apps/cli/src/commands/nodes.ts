/** The commands for the nodes of the cluster, their votes, and their leader. */
import type { Leader, NodeRole } from '../../../../libs/client/index.ts';
import { command, group } from '#host/cli/command.ts';
import { CommandError, usageError } from '#host/cli/exit.ts';
import {
  decimal,
  flag,
  integer,
  option,
  readIndirect,
  readPair,
  repeated,
  text,
  withDefault,
} from '#host/cli/options.ts';
import { agoText, counted, durationText, stateText } from '#host/cli/text.ts';

const list = command({
  use: 'list',
  about: 'List the nodes and witnesses',
  examples: ['pgquorum nodes'],
  run: async (_, cli) => {
    const [nodes, topology] = await Promise.all([cli.client.cluster.nodes(), cli.client.cluster.topology()]);
    const decided = new Map(topology.nodes.map((node) => [node.name, node]));
    const roleOf = (id: string) => ({
      role: decided.get(id)?.role,
      leader: topology.leader === id,
      lagMs: decided.get(id)?.lagMs ?? null,
      peers: decided.get(id)?.peers.map(({ name }) => name) ?? [],
    });
    const witnesses = topology.nodes
      .filter(({ role }) => role === 'witness')
      .map(({ name: id, number, zone, liveness }) => ({
        id,
        number,
        zone,
        status: liveness === 'up' ? 'alive' : liveness,
      }));
    const items = [...nodes, ...witnesses].map((node) => ({ ...node, ...roleOf(node.id) }));
    const measured = (id: string) => nodes.find((node) => node.id === id);
    cli.list(
      { items },
      {
        NAME: (node) => node.id,
        ZONE: (node) => node.zone,
        STATUS: (node) => stateText(node.status),
        ROLE: (node) => (node.leader ? 'leader' : node.role),
        LAG: (node) => (node.lagMs === null ? null : durationText(node.lagMs)),
        ...(topology.sets.length > 0 && { PEERS: (node: (typeof items)[number]) => node.peers.length }),
        SHARDS: (node) => measured(node.id)?.shards,
        CONFLICTS: (node) => measured(node.id)?.openConflicts,
        'DEAD LETTERS': (node) => measured(node.id)?.deadLetters,
      },
      'no node',
    );
  },
});

const roleText = ({ name, role }: NodeRole): string => `${name} is a ${role}`;

const sequencesFlag = flag('Accept sequences that give the same numbers on several nodes');

const joinOptions = (args: { readonly withoutShards?: boolean; readonly allowSequences: boolean }) => ({
  ...(args.allowSequences && { allow: { sequences: true } }),
  ...(args.withoutShards === true && { takesShards: false }),
});

const add = command({
  use: 'add <name> <database>',
  about: 'Add a database to the cluster, and copy the rows into it',
  details:
    'The database is a Postgres URL. Write @file, or @- for standard input, to keep its password out of the arguments.',
  options: {
    zone: text('zone', 'Where the database runs'),
    weight: decimal('Its share of the shards, compared with other nodes (default: 1)'),
    learner: flag('It only serves reads, and no write waits for it'),
    witness: flag('It votes, but holds no rows'),
    withoutShards: flag('It takes no shards until `nodes resize --give-shards` names it'),
    allowSequences: sequencesFlag,
  },
  startsJob: true,
  examples: [
    'pgquorum nodes add sydney @sydney.url --zone au',
    'pgquorum nodes add tiebreak postgres://pgquorum@db3/witness --witness',
  ],
  run: async ({ name, database, zone, weight, learner, witness, withoutShards, allowSequences }, cli) => {
    if (witness && (learner || weight !== undefined || withoutShards || allowSequences))
      throw usageError('--witness takes only --zone');
    const url = readIndirect(database);
    const { client } = cli;
    if (witness) {
      const added = await client.cluster.addWitness({ name, url, zone });
      return cli.print(added, roleText(added));
    }
    const request = { name, url, zone, weight, ...joinOptions({ withoutShards, allowSequences }) };
    const started = await (learner
      ? client.cluster.addLearner(request)
      : client.replication.addReplica(request));
    cli.print(await cli.follow(started), `${name} has joined the cluster`);
  },
});

const remove = command({
  use: 'remove <node>',
  about: 'Remove a node or a witness from the cluster',
  details: 'A node first hands over its shards and its last writes. Its tables stay, as plain tables.',
  options: {
    lost: flag('The node cannot be reached, and will not return'),
    despite: text('answer', 'With --lost: what answers at its address, although its data is gone'),
    deleteTopics: flag('With Kafka: also delete its topics'),
  },
  destroys: true,
  startsJob: true,
  examples: ['pgquorum nodes remove sydney', 'pgquorum nodes remove sydney --lost'],
  run: async ({ node, lost, despite, deleteTopics }, cli) => {
    const { client } = cli;
    const isWitness = (await client.cluster.topology()).nodes.some(
      ({ name, role }) => name === node && role === 'witness',
    );
    await cli.confirm(
      lost && !isWitness
        ? `This declares ${node} lost for good. Writes that no other node has received are lost with it.`
        : `This removes ${node} from the cluster for good.`,
    );
    if (isWitness) {
      await client.cluster.removeWitness(node);
      return cli.print({ node, lost: false }, `witness ${node} is removed`);
    }
    const started = await client.replication.removeReplica(node, {
      lost,
      despite,
      topics: deleteTopics ? 'delete' : undefined,
    });
    cli.print(await cli.follow(started), `${node} is removed`);
  },
});

const resize = command({
  use: 'resize',
  about: 'Add or remove several nodes, and move the shards once',
  details: 'The nodes join or leave in turn. One call either adds nodes or removes them.',
  options: {
    add: repeated(option('name=url', 'A database that joins; the URL may be @file', readPair)),
    zone: repeated(option('name=zone', 'The zone of a node that joins', readPair)),
    giveShards: repeated(text('node', 'A node that has joined without shards')),
    remove: repeated(text('node', 'A node that leaves')),
    allowSequences: sequencesFlag,
  },
  destroys: true,
  startsJob: true,
  examples: [
    'pgquorum nodes resize --add n4=@n4.url --zone n4=a --add n5=@n5.url --zone n5=b',
    'pgquorum nodes resize --remove n7 --remove n8 --remove n9',
  ],
  run: async ({ add: databases = [], zone = [], giveShards, remove: leaving, allowSequences }, cli) => {
    const zones = new Map(zone);
    const stray = [...zones.keys()].find((name) => !databases.some(([known]) => known === name));
    if (stray !== undefined) throw usageError(`--zone names ${stray}, but no --add does`);
    if (databases.length === 0 && (giveShards ?? leaving) === undefined)
      throw usageError('name a node with --add, --give-shards or --remove');
    if (leaving !== undefined)
      await cli.confirm(`This removes ${leaving.join(', ')} from the cluster for good.`);
    const joining = databases.map(([name, url]) => ({
      name,
      url,
      zone: zones.get(name),
      ...joinOptions({ allowSequences }),
    }));
    const started = await cli.client.replication.resize({ add: joining, giveShards, remove: leaving });
    const done = await cli.follow<{ readonly nodes: number }>(started);
    cli.print(done, `the cluster has ${counted(done.nodes, 'node')}`);
  },
});

const sets = command({
  use: 'sets',
  about: 'List the replica sets: the groups of nodes that hold the same shards',
  examples: ['pgquorum nodes sets'],
  run: async (_, cli) => {
    const topology = await cli.client.cluster.topology();
    const zoneOf = (node: string) => topology.nodes.find(({ name }) => name === node)?.zone;
    cli.list(
      { items: topology.sets },
      {
        FACTOR: (replicaSet) => replicaSet.replicationFactor,
        SET: (replicaSet) => replicaSet.name,
        NODES: (replicaSet) => replicaSet.nodes.map((node) => `${node} (${zoneOf(node)})`).join(', '),
      },
      'no collection has a replication factor, so every node holds everything',
    );
  },
});

const promote = command({
  use: 'promote <node>',
  about: 'Make a learner a full node, which takes writes and counts for their levels',
  details: 'The learner first catches up. All full nodes must be up.',
  startsJob: true,
  examples: ['pgquorum nodes promote sydney'],
  run: async ({ node }, cli) => {
    const started = await cli.client.cluster.removeLearner(node);
    cli.print(await cli.follow(started), `${node} is a voter`);
  },
});

const demote = command({
  use: 'demote <node>',
  about: 'Make a node a learner, which only serves reads',
  details: 'The node first hands over its shards and its last writes. All full nodes must be up.',
  startsJob: true,
  examples: ['pgquorum nodes demote sydney'],
  run: async ({ node }, cli) => {
    const started = await cli.client.cluster.addLearner({ name: node });
    cli.print(await cli.follow(started), `${node} is a learner`);
  },
});

const stop = command({
  use: 'stop <node>',
  about: 'Stop an embedded node, to try an outage',
  details: 'It is refused if the cluster would lose its majority. The next pgquorum up starts all nodes.',
  examples: ['pgquorum nodes stop n3'],
  run: async ({ node }, cli) =>
    cli.print(
      await cli.client.embedded.stop(node),
      `${node} is stopped; pgquorum nodes start ${node} starts it`,
    ),
});

const start = command({
  use: 'start <node>',
  about: 'Start an embedded node that was stopped',
  examples: ['pgquorum nodes start n3'],
  run: async ({ node }, cli) => {
    const now = await cli.client.embedded.start(node);
    if (now.state !== 'running')
      throw new CommandError('embedded_failed', `the server of ${node} has not started, and is tried again`, {
        hint: `The reason is in the output of pgquorum up, and in logs/postgres-${node}.log of its data folder.`,
      });
    cli.print(now, `${node} is running`);
  },
});

export const nodes = group('nodes', 'List, add and remove nodes', [
  list,
  add,
  remove,
  resize,
  sets,
  promote,
  demote,
  stop,
  start,
]);

const leaderText = ({ leader, term, since }: Leader): string =>
  leader === null
    ? 'There is no leader. pgquorum status says why.'
    : `${leader} is the leader, in term ${term}${since === null ? '' : `, elected ${agoText(since)}`}`;

const transfer = command({
  use: 'transfer [node]',
  about: 'Hand the leadership to this voter, or to any other',
  examples: ['pgquorum leader transfer n2'],
  run: async ({ node }, cli) => {
    const now = await cli.client.cluster.transferLeader({ to: node });
    cli.print(now, leaderText(now));
  },
});

const history = command({
  use: 'history',
  about: 'List the last decisions of the cluster, newest first',
  options: { limit: withDefault(integer('How many', 1, 1000), '20') },
  examples: ['pgquorum leader history'],
  run: async ({ limit }, cli) =>
    cli.list(
      { items: await cli.client.cluster.history({ limit }) },
      {
        INDEX: (decision) => decision.index,
        AT: (decision) => decision.at,
        BY: (decision) => decision.by,
        WHAT: (decision) =>
          decision.refusal === null
            ? decision.what
            : `${decision.what} (refused: ${decision.refusal.detail})`,
      },
      'no decision',
    ),
});

const wait = command({
  use: 'wait',
  about: 'Wait until there is a leader, and no change of the cluster is under way',
  details:
    'It waits for a minute, or up to ten with --timeout. It is for scripts that take one step after the other.',
  examples: ['pgquorum leader wait --timeout 2m'],
  run: async (_, cli) => {
    // The gateway must time out before the command does, because its error says why the cluster is not stable.
    const timeoutMs = Math.min(600_000, Math.floor(0.9 * (cli.options.timeout ?? 60_000)));
    const stable = await cli.client.cluster.waitForStable({ timeoutMs });
    cli.print(stable, `the cluster is stable: ${leaderText(stable)}`);
  },
});

export const leader = command({
  use: 'leader',
  about: 'Show the node that leads the decisions of the cluster',
  commands: [transfer, history, wait],
  examples: ['pgquorum leader', 'pgquorum leader transfer n2'],
  run: async (_, cli) => {
    const now = await cli.client.cluster.leader();
    cli.print(now, leaderText(now));
  },
});

export const resume = command({
  use: 'resume',
  about: 'Let the voters that wait after a restart go on without the missing ones',
  destroys: true,
  examples: ['pgquorum resume'],
  run: async (_, cli) => {
    await cli.confirm('All leases end, and decisions that only the missing voters know are lost.');
    const done = await cli.client.cluster.resumeVoters();
    cli.print(done, done.resumed.length === 0 ? 'no voter was waiting' : `${done.resumed.join(', ')} go on`);
  },
});
