/**
 * Runs the services of docker-compose.yml as containers, with the same images, settings, health checks and order, in a
 * separate network. If a test is killed, our own guard removes its containers. So testcontainers' guard is disabled,
 * because its image is not available on every machine.
 */
import { spawn } from 'node:child_process';
import { randomBytes } from 'node:crypto';
import { join } from 'node:path';
import { type Readable } from 'node:stream';
import {
  GenericContainer,
  Network,
  Wait,
  type StartedNetwork,
  type StartedTestContainer,
} from 'testcontainers';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { run, type RunResult } from '#embedded/process.ts';
import { dockerProblem, projectImage, testImage } from '#testing/docker-images.ts';
import { testRunPid } from '#testing/test-run.ts';
import { skipped } from '#testing/variables.ts';
import {
  durationMs,
  composePasswords,
  readCompose,
  startOrder,
  type ComposeFile,
  type ComposeService,
} from './compose-file.ts';

process.env['TESTCONTAINERS_RYUK_DISABLED'] ??= 'true';

const startMsMax = 360_000;
const label = 'pgquorum-test';
const gigabyte = 1024 ** 3;

/** Returns why the container tests cannot run here, or undefined if they can. */
export async function containersSkipped(): Promise<string | undefined> {
  return skipped.has('containers') ? 'PGQUORUM_TEST_SKIP names them' : dockerProblem();
}

export class ComposeCluster implements AsyncDisposable {
  readonly apiKey = randomBytes(16).toString('hex');
  readonly #id = randomBytes(6).toString('hex');
  readonly #containers = new Map<string, StartedTestContainer>();
  readonly #logs = new Map<string, string[]>();
  #network: StartedNetwork | undefined;
  #file: ComposeFile | undefined;

  /**
   * Resolves when all services are healthy. With `only`, starts only the named services and those that they depend on.
   */
  static async start(only?: readonly string[]): Promise<ComposeCluster> {
    const cluster = new ComposeCluster();
    try {
      const file = await composeFile(cluster.apiKey, only);
      await cluster.#startAll(file, startOrder(file, only));
      return cluster;
    } catch (cause) {
      await cluster[Symbol.asyncDispose]();
      throw cause;
    }
  }

  /** The names of the services that start with this prefix. */
  names(prefix: string): string[] {
    return [...this.#containers.keys()].filter((name) => name.startsWith(prefix));
  }

  /** The image of pgquorum, which was built for the gateway. */
  get image(): string {
    return this.#file!.services['gateway']!.image;
  }

  get url(): string {
    return `http://127.0.0.1:${this.#container('gateway').getMappedPort(8080)}`;
  }

  /** Runs a query in the database of a node, inside its container. So it also works without a network. */
  async sql<Row>(server: string, query: string): Promise<Row[]> {
    const text = `select coalesce(json_agg(row), '[]') from (${query}) row`;
    return JSON.parse(await this.#psql(server, text)) as Row[];
  }

  /** Runs a statement in the database of a node, like any SQL client. */
  async execute(server: string, statement: string): Promise<void> {
    await this.#psql(server, statement);
  }

  /** Whether a node can connect to another one through its network. */
  async reaches(from: string, to: string): Promise<boolean> {
    const { exitCode } = await this.#container(from).exec(['pg_isready', `--host=${to}`, '--timeout=2']);
    return exitCode === 0;
  }

  /** Runs the health check of the service now. Docker runs it less often, and tolerates some failures. */
  async isHealthy(name: string): Promise<boolean> {
    const [, ...command] = this.#file?.services[name]?.healthcheck.test ?? [];
    return (await this.#container(name).exec(command)).exitCode === 0;
  }

  /** Runs a command of pgquorum in a new container, with the settings of the gateway. */
  runCommand(...args: string[]): Promise<RunResult> {
    const { image, environment } = this.#file!.services['gateway']!;
    const settings = Object.entries(environment).map(([name, value]) => `--env=${name}=${value}`);
    return run('docker', ['run', '--rm', `--network=${this.#networkId()}`, ...settings, image, ...args]);
  }

  /** Disconnects a service from the network. Packets of its peers get lost, as if a cable was pulled. */
  async cut(name: string): Promise<void> {
    await must(['network', 'disconnect', this.#networkId(), this.#container(name).getId()]);
  }

  async rejoin(name: string): Promise<void> {
    await must(['network', 'connect', '--alias', name, this.#networkId(), this.#container(name).getId()]);
  }

  /** Stops a service like compose does, and returns its exit code. */
  async stop(name: string): Promise<number> {
    const id = this.#container(name).getId();
    await must(['stop', '--time', '30', id]);
    return Number(await must(['inspect', '--format', '{{.State.ExitCode}}', id]));
  }

  async startAgain(name: string): Promise<void> {
    await must(['start', this.#container(name).getId()]);
  }

  /** The last log lines of each service, for a failed test. */
  logs(): string {
    return [...this.#logs].map(([name, lines]) => `--- ${name}\n${lines.slice(-40).join('')}`).join('\n');
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await removeAll(this.#id);
    this.#containers.clear();
    await this.#network?.stop();
  }

  async #startAll(file: ComposeFile, order: readonly string[]): Promise<void> {
    this.#file = file;
    this.#network = await new Network().start();
    guard(this.#id, this.#network.getId());
    const starting = new Map<string, Promise<void>>();
    for (const name of order) {
      const service = file.services[name];
      if (service === undefined) continue;
      const needs = Object.keys(service.depends_on).flatMap((needed) => starting.get(needed) ?? []);
      starting.set(
        name,
        Promise.all(needs).then(() => this.#startOne(name, service)),
      );
    }
    const outcomes = await Promise.allSettled(starting.values());
    const failure = outcomes.find((outcome) => outcome.status === 'rejected');
    if (failure !== undefined) throw failure.reason;
  }

  async #startOne(name: string, service: ComposeService): Promise<void> {
    const lines: string[] = [];
    this.#logs.set(name, lines);
    const container = new ComposeContainer(service)
      .withLabels({ [label]: this.#id })
      .withNetwork(this.#started())
      .withNetworkAliases(name)
      .withLogConsumer((stream: Readable) =>
        stream.on('data', (chunk: Buffer) => lines.push(chunk.toString())),
      );
    try {
      this.#containers.set(name, await container.start());
    } catch (cause) {
      throw new Error(
        `${name} did not become healthy: ${(cause as Error).message}\n${lines.slice(-60).join('')}`,
        { cause },
      );
    }
  }

  async #psql(server: string, text: string): Promise<string> {
    const options = [
      '--username=pgquorum',
      '--dbname=pgquorum',
      '--no-psqlrc',
      '--no-align',
      '--tuples-only',
      '--set=ON_ERROR_STOP=1',
    ];
    const { exitCode, stdout, stderr } = await this.#container(server).exec([
      'psql',
      ...options,
      `--command=${text}`,
    ]);
    if (exitCode !== 0) throw new Error(`psql on ${server}: ${stderr}`);
    return stdout;
  }

  #started(): StartedNetwork {
    if (this.#network === undefined) throw new Error('the network is not there');
    return this.#network;
  }

  #networkId(): string {
    return this.#started().getId();
  }

  #container(name: string): StartedTestContainer {
    const container = this.#containers.get(name);
    if (container === undefined) throw new Error(`the service ${name} is not running`);
    return container;
  }
}

/** Building the project's image takes a minute, so it is built only if one of the services needs it. */
async function composeFile(apiKey: string, only: readonly string[] | undefined): Promise<ComposeFile> {
  const [postgres, kafka] = await Promise.all([testImage('postgres'), testImage('kafka')]);
  const variables = {
    ...composePasswords,
    PGQUORUM_API_KEYS: apiKey,
    POSTGRES_IMAGE: postgres,
    KAFKA_IMAGE: kafka,
  };
  const file = readCompose(variables);
  const isBuilt = startOrder(file, only).some((name) => file.services[name]?.build !== undefined);
  return isBuilt ? readCompose({ ...variables, APP_IMAGE: await projectImage() }) : file;
}

/**
 * Configures a container from the keys of a service. Named volumes are ignored: the image creates anonymous ones, which
 * are removed with the container.
 */
class ComposeContainer extends GenericContainer {
  constructor(service: ComposeService) {
    super(service.image);
    const { interval, timeout, retries, start_period: startPeriod, test } = service.healthcheck;
    this.withEnvironment(service.environment)
      .withHealthCheck({
        test: test as ['CMD', string, ...string[]],
        interval: durationMs(interval),
        timeout: durationMs(timeout),
        retries,
        startPeriod: durationMs(startPeriod),
      })
      .withWaitStrategy(Wait.forHealthCheck())
      .withStartupTimeout(startMsMax);
    if (service.command !== undefined) this.withCommand(service.command);
    if (service.ports.length > 0)
      this.withExposedPorts(...service.ports.map((port) => Number(port.split(':').at(-1))));
    if (service.cap_drop.length > 0) this.withDroppedCapabilities(...service.cap_drop);
    if (service.security_opt.length > 0) this.withSecurityOpt(...service.security_opt);
    if (service.shm_size !== undefined)
      this.withSharedMemorySize(Number.parseInt(service.shm_size, 10) * gigabyte);
    const files = service.volumes
      .filter((volume) => volume.startsWith('./'))
      .map((volume) => volume.split(':'));
    this.withCopyFilesToContainer(
      files.map(([source = '', target = '']) => ({ source: join(projectRoot, source), target, mode: 0o644 })),
    );
    this.hostConfig.RestartPolicy = { Name: service.restart };
    if (service.init === true) this.hostConfig.Init = true;
  }
}

/** Removes the containers and the network after the test run, however it ended. */
function guard(id: string, network: string): void {
  const script = `
while kill -0 "$1" 2>/dev/null; do sleep 1; done
left=$(docker ps --all --quiet --filter "label=${label}=$2")
[ -z "$left" ] || docker rm --force --volumes $left
docker network rm "$3"`;
  spawn('sh', ['-c', script, 'guard', String(testRunPid()), id, network], {
    detached: true,
    stdio: 'ignore',
  }).unref();
}

async function removeAll(id: string): Promise<void> {
  const containers = (await must(['ps', '--all', '--quiet', '--filter', `label=${label}=${id}`]))
    .split('\n')
    .filter(Boolean);
  if (containers.length > 0) await must(['rm', '--force', '--volumes', ...containers]);
}

async function must(args: readonly string[]): Promise<string> {
  const { code, stdout, stderr } = await run('docker', args);
  if (code !== 0) throw new Error(`docker ${args.join(' ')}: ${stderr.trim()}`);
  return stdout.trim();
}
