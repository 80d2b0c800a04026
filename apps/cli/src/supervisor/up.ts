/**
 * `pgquorum up`, which `npm start` runs. It starts the embedded nodes (unless the settings name databases of the
 * user), initializes the cluster, and then starts the replicators and the gateway. SIGINT and SIGTERM stop everything:
 * first the gateway, then the replicators, then the nodes and the broker of `--kafka`.
 */
import { roundTripsOf } from '#core/platform/config/round-trips.ts';
import {
  settingsTable,
  type EmbedderEndpoint,
  type ModelEndpoint,
  type NodeAddress,
  type Settings,
} from '#core/platform/config/settings.ts';
import { serverAccount } from '#local-cluster/account.ts';
import { EmbeddedCluster, zones } from '#local-cluster/cluster.pg.ts';
import { openDataFolder, type DataFolder } from '#local-cluster/data-folder.ts';
import { runtimeRole } from '#local-cluster/database.pg.ts';
import { isHeld, tryLock } from '#local-cluster/lock.ts';
import type { AskSupervisor } from '#local-cluster/channel.ts';
import { Links, type ZoneListener } from '#local-cluster/links.ts';
import { testServerSettings } from '#local-cluster/server-settings.ts';
import { hasCode, isPgquorumError, PgquorumError } from '#core/platform/errors/error.ts';
import type { ClusterNode } from '#core/postgres/cluster-node.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { clearUninstallFlag } from '#core/postgres/uninstalled.pg.ts';
import { listedNodes, namesNodes } from '#core/membership/discovery/discover.pg.ts';
import {
  clusterVersion,
  schemaChangesOf,
  schemaChangesRevision,
  witnessesOf,
  type Topology,
} from '#core/topology/index.ts';
import { adoptOwnVersion, Nodes } from '#core/nodes/index.pg.ts';
import {
  decideMoveToKafka,
  openCluster,
  openGrown,
  type GrownCluster,
  type InitOptions,
} from '#core/membership/index.pg.ts';
import { replicatePublic } from '#core/ddl/index.pg.ts';
import { CommandError, usageError } from '#host/cli/exit.ts';
import { readSettings } from '../settings.ts';
import { Applications } from './applications.ts';
import { EmbeddedBroker, hasBroker } from './broker.ts';
import {
  readClusterFile,
  removeClusterFile,
  writeClusterFile,
  type ClusterFile,
} from '#host/cli/cluster-file.ts';
import {
  forwardPorts,
  removeFolder,
  settingsForTests,
  stopWithInput,
  type TestOptions,
} from './for-tests.ts';
import { ProcessRecord } from './leftovers.ts';
import { StatusBoard } from '#core/health/index.pg.ts';
import { programVersions } from '#core/platform/config/versions.ts';
import { prepareLocalModel, type LocalModel } from '#local-cluster/local-model.ts';
import { features } from '#features/index.ts';
import { loadChecks } from '#host/feature.ts';

export interface UpOptions {
  /** The number of embedded nodes. */
  readonly nodes: number | undefined;
  /** If set, `up` also serves the local embedding model. It is read from `folder`, or else from the model hub. */
  readonly model?: { readonly folder: string | undefined } | undefined;
  /** Whether to run a Kafka broker. A data folder that has one runs it in any case. */
  readonly kafka?: boolean;
  /** If set, the cluster is a throw-away one for a fixture. */
  readonly forTests?: TestOptions | undefined;
  readonly isJson: boolean;
}

/** `up` gives values to three settings of features: a folder for backups, and the endpoints of its local model. */
type SettingsOfUp = Settings & {
  readonly backupTarget?: string | undefined;
  readonly embedders?: EmbedderEndpoint[] | undefined;
  readonly rerankers?: ModelEndpoint[] | undefined;
};

export async function up(options: UpOptions): Promise<number> {
  const settings: SettingsOfUp = options.forTests ? settingsForTests(readSettings()) : readSettings();
  if (options.nodes !== undefined && namesNodes(settings))
    throw usageError('--nodes is for embedded nodes, but the settings name your own databases');
  if (options.forTests && namesNodes(settings))
    throw usageError('--for-tests is for embedded nodes, but the settings name your own databases');
  if (options.kafka && namesNodes(settings))
    throw usageError('--kafka is for embedded nodes: for your own databases, set PGQUORUM_KAFKA_BROKERS');
  if (options.kafka && settings.kafkaBrokers !== undefined)
    throw usageError('--kafka runs a broker, but PGQUORUM_KAFKA_BROKERS names your own');
  if (
    options.model !== undefined &&
    [...(settings.embedders ?? []), ...(settings.rerankers ?? [])].some(({ name }) => name === 'local')
  )
    throw usageError(
      'the local model has the name local, and so has an endpoint in PGQUORUM_EMBEDDERS or PGQUORUM_RERANKERS',
    );
  const folder = openDataFolder(settings.dataDir, serverAccount(), print);
  const lock = tryLock(folder.lockFile);
  if (!isHeld(lock)) {
    const running = readClusterFile(folder.clusterFile);
    const where = running === undefined ? '' : `, at ${running.http}`;
    throw new PgquorumError(
      'already_running',
      `pgquorum is already running in ${folder.root} (process ${lock.pid}${where}); ` +
        'stop it first, or set another PGQUORUM_DATA_DIR',
    );
  }
  try {
    return await runUntilStopped(withFarElections(settings), folder, options);
  } finally {
    lock.release();
    if (options.forTests) removeFolder(folder);
  }
}

function print(line: string): void {
  process.stderr.write(`${line}\n`);
}

/** Raises the election timeout to ten simulated round trips, unless the user has changed that timeout. */
function withFarElections(settings: Settings): Settings {
  const { electionTimeoutMs, roundTripMs } = settings;
  if (roundTripMs === undefined || electionTimeoutMs !== settingsTable.electionTimeoutMs.fallback)
    return settings;
  const farthestMs = Math.max(...roundTripsOf(roundTripMs).map(({ ms }) => ms));
  return { ...settings, electionTimeoutMs: Math.max(electionTimeoutMs, Math.ceil(10 * farthestMs)) };
}

/**
 * Fills in the settings that `up` provides. By default, backups go to the data folder, and use the Postgres programs of
 * the embedded nodes. Their role may use the SQL port, unless the user has chosen an address to listen on.
 */
const completed = (
  settings: SettingsOfUp,
  folder: DataFolder,
  servers: EmbeddedCluster | undefined,
  model: LocalModel | undefined,
): SettingsOfUp => ({
  ...settings,
  backupTarget: settings.backupTarget ?? folder.backups,
  ...servers?.programs,
  ...(servers &&
    settings.host === settingsTable.host.fallback && { sqlRoles: settings.sqlRoles ?? [runtimeRole] }),
  ...(model && { embedders: [...(settings.embedders ?? []), model.endpoint] }),
  ...(model?.reranker && { rerankers: [...(settings.rerankers ?? []), model.reranker] }),
});

async function openLinks(
  { roundTripMs }: Settings,
  nodes: readonly NodeAddress[],
  listeners: readonly ZoneListener[],
): Promise<Links | undefined> {
  if (roundTripMs === undefined) return undefined;
  const pairs = roundTripsOf(roundTripMs)
    .map(({ between, ms }) => `${between.join('-')} ${ms} ms`)
    .join(', ');
  print(
    `simulated round trips: ${pairs}; each replicator is beside its node, the gateway beside ${nodes[0]!.name}`,
  );
  return Links.between(nodes, roundTripMs, listeners);
}

/** Executes the gateway's requests about the embedded nodes and the links between them. */
const supervising =
  (servers: EmbeddedCluster, links: Links | undefined): AskSupervisor =>
  async (request) => {
    if (request.kind === 'links') {
      if (links === undefined)
        throw new PgquorumError(
          'invalid_request',
          'no regions are simulated: start the cluster with PGQUORUM_ROUND_TRIP_MS, which may be 0',
        );
      links.change(request.change);
    }
    return { nodes: await servers.execute(request), links: links?.all ?? [] };
  };

const openingOf = (settings: Settings, nodes: readonly NodeAddress[], signal: AbortSignal): InitOptions => ({
  nodes,
  cluster: settings.cluster,
  log: settings.kafkaBrokers === undefined ? 'wal' : 'kafka',
  signal,
  onWaiting: print,
});

async function runUntilStopped(given: Settings, folder: DataFolder, options: UpOptions): Promise<number> {
  let settings = given;
  const { forTests } = options;
  const stop = stopSignal({ withInput: forTests !== undefined });
  const record = new ProcessRecord(folder.childrenFile);
  removeClusterFile(folder.clusterFile);
  const left = await record.endLeftovers();
  if (left.length > 0) print(`stopped processes of an earlier run: ${left.join(', ')}`);
  const running = {
    children: [] as readonly number[],
    servers: [] as readonly number[],
    brokers: [] as readonly number[],
  };
  const note = (change: Partial<typeof running>): void => {
    const { children, servers, brokers } = Object.assign(running, change);
    record.update({ children: [...children, ...brokers], servers });
  };

  const servers = !namesNodes(settings)
    ? new EmbeddedCluster({
        folder,
        ...settings,
        count: options.nodes,
        serverSettings: forTests && testServerSettings,
        print,
        signal: stop.signal,
        onChange: (pids) => note({ servers: pids }),
      })
    : undefined;
  let broker: EmbeddedBroker | undefined;
  let applications: Applications | undefined;
  let links: Links | undefined;
  let clean = true;
  try {
    const model =
      options.model && (await prepareLocalModel({ ...options.model, print, signal: stop.signal }));
    if (servers && settings.kafkaBrokers === undefined && (options.kafka || hasBroker(folder))) {
      const onChange = (pids: readonly number[]): void => note({ brokers: pids });
      const farZones = settings.roundTripMs === undefined ? [] : zones.slice(1);
      broker = await EmbeddedBroker.prepare({ folder, farZones, print, signal: stop.signal, onChange });
      settings = { ...settings, kafkaBrokers: broker.brokers };
      await broker.start();
    }
    await servers?.start();
    await broker?.waitUntilReady();
    if (!stop.signal.aborted) {
      const opening = openingOf(
        settings,
        servers?.nodes ?? (await listedNodes(settings, print)),
        stop.signal,
      );
      const { nodes, topology, listed } = servers
        ? await openEmbedded({ ...opening, pgBin: servers.programs?.pgBin }, folder, broker)
        : { ...(await openCluster(opening)), listed: opening.nodes };
      // Start the proxies that simulate round trips only after the cluster is opened. The cluster stores the node
      // addresses that it is opened with, and must not store the addresses of the proxies.
      links = await openLinks(settings, listed, broker?.zoneListeners ?? forTests?.zoneListeners ?? []);
      applications = new Applications({
        settings: completed(settings, folder, servers, model),
        model,
        folder,
        listed,
        links,
        nodes: [...nodes, ...witnessesOf(topology)],
        onRequest: servers && supervising(servers, links),
        print,
        onChange: (pids) => note({ children: pids }),
      });
      await serve(applications, {
        settings,
        folder,
        nodes,
        topology,
        kafka: broker?.brokers,
        stop,
        forTests,
        isJson: options.isJson,
      });
    }
  } catch (cause) {
    if (!stop.signal.aborted) throw cause;
  } finally {
    clean = await stopAll(applications, servers, broker);
    await links?.[Symbol.asyncDispose]();
    removeClusterFile(folder.clusterFile);
    await record.close();
    stop.dispose();
  }
  print('pgquorum stopped');
  return clean ? 0 : 1;
}

async function serve(
  applications: Applications,
  options: {
    settings: Settings;
    folder: DataFolder;
    nodes: readonly ClusterNode[];
    topology: Topology;
    kafka: readonly string[] | undefined;
    stop: StopSignal;
    forTests: TestOptions | undefined;
    isJson: boolean;
  },
): Promise<void> {
  const { settings, folder, nodes, topology, kafka, stop, forTests, isJson } = options;
  const addressesOf = (all: readonly { readonly address: NodeAddress }[]): ClusterFile => ({
    ...applications.addresses,
    sql: applications.sqlUrl,
    kafka,
    nodes: all.map(({ address: { name, zone, url } }) => ({ name, zone, url })),
  });
  const writeAddresses = (all: readonly { readonly address: NodeAddress }[]): void =>
    writeClusterFile(folder.clusterFile, addressesOf(all));
  await applications.start();
  const starting = new Nodes(nodes, { poolMax: 1, application: 'pgquorum up' });
  try {
    // If replication is stuck, write cluster.json early: the commands that repair it need the node addresses.
    const board = new StatusBoard(starting, settings, { keptMs: 100, checks: await loadChecks(features) });
    await applications.waitUntilReady(board, stop.signal, () => writeAddresses(nodes));
  } finally {
    await starting.close();
  }
  if (!namesNodes(settings) && !stop.signal.aborted) await switchOnSchemaChanges(nodes, topology);
  if (kafka !== undefined) print('for a copy of a collection in Kafka, run: pgquorum topics on <collection>');
  const watched = new Nodes(nodes, {
    poolMax: 1,
    application: 'pgquorum up',
    probeEveryMs: 5000,
    onlyWatches: true,
    topology,
  });
  watched.onChange(() => {
    writeAddresses(watched.all);
    applications
      .follow([...watched.all, ...watched.witnesses].map(({ name }) => name))
      .catch((cause: unknown) => print(`a replicator could not be started: ${(cause as Error).message}`));
  });
  try {
    writeAddresses(watched.all);
    const addresses = addressesOf(watched.all);
    await using _forwarded = await forwardPorts(addresses, forTests?.forwardFrom);
    const ready = forTests ? JSON.stringify({ ready: true, ...addresses }) : readyLine(addresses, isJson);
    process.stdout.write(`${ready}\n`);
    await stop.requested;
  } finally {
    await watched.close();
  }
}

function readyLine({ http, grpc, sql: withPassword, kafka }: ClusterFile, isJson: boolean): string {
  // Only a terminal gets the password, because other output may go to a log.
  const sql = process.stdout.isTTY ? withPassword : withPassword?.replace(/:[^:/]+@/, '@');
  if (isJson) return JSON.stringify({ ready: true, http, grpc, sql, kafka });
  return (
    `pgquorum ready: console ${http}/ HTTP ${http} gRPC ${grpc}${sql ? ` SQL ${sql}` : ''}` +
    (kafka ? ` Kafka ${kafka.join(',')}` : '')
  );
}

/** Switches on schema changes in a new embedded cluster. If the user has switched them off, they stay off. */
async function switchOnSchemaChanges(nodes: readonly ClusterNode[], topology: Topology): Promise<void> {
  const addresses = nodes.map(({ address }) => address);
  try {
    const changes =
      schemaChangesRevision(topology) === 0
        ? await replicatePublic(addresses, { by: 'pgquorum up', attempts: 3 })
        : schemaChangesOf(topology);
    if (changes?.schemas.includes('public') === true)
      print(
        `tables that role ${runtimeRole} creates in schema public are replicated; cluster.json has its password`,
      );
  } catch (cause) {
    // The user can repair the nodes only while they run.
    if (!isPgquorumError(cause)) throw cause;
    print(
      `warning: new tables stay on their node until you run pgquorum attach --schema public: ${cause.detail}`,
    );
  }
}

/**
 * First the gateway stops, so that no new writes arrive. Then the replicators send what is left, and the nodes stop.
 */
async function stopAll(
  applications: Applications | undefined,
  servers: EmbeddedCluster | undefined,
  broker: EmbeddedBroker | undefined,
): Promise<boolean> {
  const hard: string[] = await (applications?.stop() ?? []);
  const [hardServers, isBrokerClean] = await Promise.all([servers?.stop() ?? [], broker?.stop() ?? true]);
  if (!isBrokerClean) hard.push('kafka');
  for (const name of [...hard, ...hardServers.map((name) => `node ${name}`)])
    print(`${name} did not stop cleanly: it has failed, or took too long and was killed`);
  return hard.length + hardServers.length === 0;
}

interface StopSignal {
  readonly signal: AbortSignal;
  readonly requested: Promise<void>;
  dispose(): void;
}

/**
 * Returns a signal that aborts when the user wants to stop. One Ctrl-C reaches npm, its script and this process, and
 * each of them passes it on. So one key press arrives several times, and a repeated SIGINT cannot be used to force a
 * faster stop. A process that hangs is killed after its time limit instead.
 */
function stopSignal({ withInput }: { readonly withInput: boolean }): StopSignal {
  const controller = new AbortController();
  const names = ['SIGINT', 'SIGTERM', 'SIGHUP'] as const;
  let resolve: () => void = () => undefined;
  const requested = new Promise<void>((done) => (resolve = done));
  const listener = () => {
    if (!controller.signal.aborted) print('stopping');
    controller.abort();
    resolve();
  };
  for (const name of names) process.on(name, listener);
  const unwatchInput = withInput ? stopWithInput(listener) : undefined;
  // Ignores output errors: writing to a closed terminal fails, and that must not interrupt the shutdown.
  for (const stream of [process.stdout, process.stderr]) stream.on('error', () => undefined);
  return {
    signal: controller.signal,
    requested,
    dispose: () => {
      for (const name of names) process.off(name, listener);
      unwatchInput?.();
    },
  };
}

/**
 * Opens the cluster of embedded nodes, and raises the cluster version after an upgrade. That is safe because this
 * command starts all processes of the cluster, so no older release is running.
 */
async function openEmbedded(
  opening: Parameters<typeof openGrown>[0],
  { root }: DataFolder,
  broker: EmbeddedBroker | undefined,
): Promise<GrownCluster> {
  const opened = await (broker ? openOrMove : openOrInitAgain)(opening).catch((cause: unknown) => {
    if (hasCode(cause, 'node_misfit'))
      throw new CommandError(cause.code, cause.detail, {
        hint:
          `The data folder ${root} has that cluster. To begin an empty cluster with the new settings, set ` +
          'PGQUORUM_DATA_DIR to another folder.',
      });
    if (!hasCode(cause, 'migration_changed')) throw cause;
    throw new PgquorumError(
      'migration_changed',
      `the data folder ${root} was made by a development build of pgquorum, and cannot be upgraded. To begin with ` +
        'an empty cluster, rename or delete that folder, or set PGQUORUM_DATA_DIR to another one. To keep its rows, ' +
        'first start it with that build and run pgquorum export for each collection',
      { cause },
    );
  });
  if (opened.topology.index > 0 && clusterVersion(opened.topology) < programVersions.newest)
    print(`raised the cluster version to ${await adoptOwnVersion(opened.nodes, 'pgquorum up')}`);
  return opened;
}

/** Opens the cluster with Kafka. If it has run on the WAL, this decides the move, which the replicators then do. */
const openOrMove: typeof openGrown = async (opening) => {
  try {
    return await openOrInitAgain(opening);
  } catch (cause) {
    if (!hasCode(cause, 'node_misfit')) throw cause;
    // If something other than the change log does not fit, this fails too.
    const { nodes } = await openOrInitAgain({ ...opening, log: 'wal' }).catch(() => Promise.reject(cause));
    print('moving the cluster from the WAL to Kafka');
    await decideMoveToKafka(nodes, 'pgquorum up');
    return openGrown(opening);
  }
};

/**
 * Opens the cluster, or initializes a new one if pgquorum was uninstalled. Embedded nodes run only with this command,
 * so the user has no other way to allow a new installation.
 */
const openOrInitAgain: typeof openGrown = async (opening) => {
  try {
    return await openGrown(opening);
  } catch (cause) {
    if (!hasCode(cause, 'uninstalled')) throw cause;
    print(
      'pgquorum was uninstalled from the embedded nodes: initializing a new cluster beside their plain tables',
    );
    for (const node of opening.nodes)
      await withConnection(node, { application: 'pgquorum up' }, clearUninstallFlag);
    return openGrown(opening);
  }
};
