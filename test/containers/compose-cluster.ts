/** Runs docker-compose.yml with Docker Compose, as a project of its own and on free ports. */
import { spawn } from 'node:child_process';
import { randomBytes } from 'node:crypto';
import { parseEnv } from 'node:util';
import { freePorts } from '#local-cluster/ports.ts';
import { run } from '#local-cluster/process.ts';
import { dockerProblem, projectImage, testImage } from '#testing/docker-images.ts';
import { testRunPid } from '#testing/test-run.ts';
import { skipped } from '#testing/variables.ts';
import { compose, composeCommand, composeProblem, type Variables } from './compose-program.ts';

const removal = ['down', '--volumes', '--timeout', '0'];

/** Returns why the container tests cannot run here, or undefined if they can. */
export async function containersSkipped(): Promise<string | undefined> {
  if (skipped.has('containers')) return 'PGQUORUM_TEST_SKIP names them';
  return (await dockerProblem()) ?? composeProblem;
}

export class ComposeCluster implements AsyncDisposable {
  readonly #variables: Variables;

  private constructor(variables: Variables) {
    this.#variables = variables;
  }

  /** Starts nothing yet. Without an image of pgquorum, it builds one. */
  static async prepare(built?: string): Promise<ComposeCluster> {
    const [postgres, kafka] = await Promise.all([testImage('postgres'), testImage('kafka')]);
    const image = built ?? (await projectImage());
    const ports = (await freePorts(4)).map(String);
    const variables = {
      COMPOSE_PROJECT_NAME: `pgquorum-test-${randomBytes(6).toString('hex')}`,
      POSTGRES_IMAGE: postgres,
      KAFKA_IMAGE: kafka,
      APP_IMAGE: image,
      PGQUORUM_HTTP_PORT: ports[0]!,
      PGQUORUM_GRPC_PORT: ports[1]!,
      PGQUORUM_SQL_PORT: ports[2]!,
      KAFKA_PORT: ports[3]!,
    };
    guard(variables);
    return new ComposeCluster(variables);
  }

  get image(): string {
    return this.#variables['APP_IMAGE']!;
  }

  /** The address of Kafka for clients on this machine. */
  get broker(): string {
    return `127.0.0.1:${this.#variables['KAFKA_PORT']}`;
  }

  /** The same project, with further variables. */
  with(more: Variables): ComposeCluster {
    return new ComposeCluster({ ...this.#variables, ...more });
  }

  compose(...args: string[]): Promise<string> {
    return compose(args, this.#variables);
  }

  /** Resolves when all services are healthy. */
  async up(): Promise<void> {
    try {
      await this.compose('up', '--wait');
    } catch (cause) {
      throw new Error(`${(cause as Error).message}\n${await this.logs()}`, { cause });
    }
  }

  /** The variables that the documented command prints. */
  async secrets(): Promise<Variables> {
    return { ...parseEnv(await this.compose('run', '--rm', 'secrets', 'show')) } as Variables;
  }

  /** Runs a program in the container of a service, and returns its output. */
  exec(service: string, ...command: string[]): Promise<string> {
    return docker('exec', this.#container(service), ...command);
  }

  /** Runs a query in the database of a node, inside its container. So it also works without a network. */
  async sql<Row>(node: string, query: string): Promise<Row[]> {
    const text = `select coalesce(json_agg(row), '[]') from (${query}) row`;
    return JSON.parse(await this.execute(node, text)) as Row[];
  }

  /** Runs a statement in the database of a node, like any SQL client. */
  execute(node: string, statement: string): Promise<string> {
    const options = ['--username=pgquorum', '--no-psqlrc', '--no-align', '--tuples-only'];
    return this.exec(node, 'psql', ...options, `--command=${statement}`);
  }

  /** Runs the health check of the service now. Docker runs it less often, and tolerates some failures. */
  async isHealthy(service: string): Promise<boolean> {
    const [, ...command] = JSON.parse(await this.inspect(service, '.Config.Healthcheck.Test')) as string[];
    return (await run('docker', ['exec', this.#container(service), ...command])).code === 0;
  }

  /** Returns a field of the service's container, as JSON. */
  inspect(service: string, field: string): Promise<string> {
    return docker('inspect', '--format', `{{json ${field}}}`, this.#container(service));
  }

  /** Disconnects a service from the network. Packets of its peers get lost, as if a cable was pulled. */
  async cut(service: string): Promise<void> {
    await docker('network', 'disconnect', this.#network, this.#container(service));
  }

  async rejoin(service: string): Promise<void> {
    await docker('network', 'connect', '--alias', service, this.#network, this.#container(service));
  }

  /** The last log lines of each service, for a failed test. */
  logs(): Promise<string> {
    return this.compose('logs', '--no-color', '--tail', '30');
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await this.compose(...removal);
  }

  get #network(): string {
    return `${this.#variables['COMPOSE_PROJECT_NAME']}_default`;
  }

  #container(service: string): string {
    return `${this.#variables['COMPOSE_PROJECT_NAME']}-${service}-1`;
  }
}

/** Removes the containers, the volumes and the network after the test run, however it ended. */
function guard(variables: Variables): void {
  const { words, env } = composeCommand(variables);
  const script = 'while kill -0 "$1" 2>/dev/null; do sleep 1; done; shift; exec "$@"';
  const args = ['-c', script, 'guard', String(testRunPid()), ...words, ...removal];
  spawn('sh', args, { env, detached: true, stdio: 'ignore' }).unref();
}

async function docker(...args: string[]): Promise<string> {
  const { code, stdout, stderr } = await run('docker', args);
  if (code !== 0) throw new Error(`docker ${args.join(' ')}: ${stdout}${stderr.trim()}`);
  return stdout.trim();
}
