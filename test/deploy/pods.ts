/** Runs the containers of the chart as processes of this machine, with the environment that Kubernetes would give. */
import { dirname, join } from 'node:path';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { startGuarded, type GuardedServer } from '#testing/guarded-server.ts';
import { eventually } from '#testing/wait.ts';
import { cleanEnvironment } from '../harness/processes.ts';
import { SecretFolder } from '../security/secret-folder.ts';
import { ofKind, outputOf, selectedBy, type Container, type Manifest, type Volume } from './tools.ts';

export type Secrets = Readonly<Record<string, Readonly<Record<string, string>>>>;

/** The entry point of the image. */
const pgquorum = join(projectRoot, 'scripts/run.mjs');

const portOf = ({ ports }: Container, name: string): number =>
  ports.find((port) => port.name === name)!.containerPort;

export class Pods implements AsyncDisposable {
  readonly #manifests: readonly Manifest[];
  readonly #secrets: Secrets;
  readonly #folder: string;
  readonly #running: { readonly container: Container; readonly process: GuardedServer }[] = [];

  constructor(manifests: readonly Manifest[], secrets: Secrets, folder: string) {
    this.#manifests = manifests;
    this.#secrets = secrets;
    this.#folder = folder;
  }

  /** Runs the containers of the Job one after the other, and returns what each has printed. */
  async runJob(): Promise<Record<string, string>> {
    const pod = ofKind(this.#manifests, 'Job')[0]!.spec.template.spec;
    const { initContainers = [], containers } = pod;
    const said: Record<string, string> = {};
    for (const container of [...initContainers, ...containers])
      said[container.name] = await outputOf(pgquorum, container.args, {
        env: this.#environment(container, pod),
      });
    return said;
  }

  /** Starts one pod of each Deployment, and waits until all their probes succeed. */
  async start(): Promise<void> {
    for (const { metadata, spec } of ofKind(this.#manifests, 'Deployment')) {
      const container = spec.template.spec.containers[0]!;
      const options = {
        command: pgquorum,
        args: container.args,
        env: this.#environment(container, spec.template.spec),
      };
      const process = await startGuarded({ folder: join(this.#folder, metadata.name), ...options });
      this.#running.push({ container, process });
    }
    for (const { container, process } of this.#running)
      for (const { httpGet } of [container.startupProbe, container.livenessProbe, container.readinessProbe]) {
        const url = `${httpGet.scheme}://127.0.0.1:${portOf(container, httpGet.port)}${httpGet.path}`;
        await eventually(`${url} succeeds`, async () => !process.running() || (await fetch(url)).ok);
        if (!process.running()) throw new Error(`the ${container.name} has ended:\n${process.log()}`);
      }
  }

  /** The scrape jobs that the Prometheus Operator would generate from the PodMonitors. */
  scrapeJobs(): object[] {
    return ofKind(this.#manifests, 'PodMonitor').map((monitor) => {
      const { port, path, honorLabels, relabelings, authorization } = monitor.spec.podMetricsEndpoints[0]!;
      const targets = selectedBy(this.#manifests, monitor).map(
        ({ spec }) => `127.0.0.1:${portOf(spec.template.spec.containers[0]!, port)}`,
      );
      return {
        job_name: `podMonitor/${monitor.metadata.name}`,
        metrics_path: path,
        honor_labels: honorLabels,
        authorization: authorization && { credentials: this.#secret(authorization.credentials) },
        // Many installations add the labels `cluster` and `node` to targets, with a meaning that differs from ours.
        static_configs: [{ targets, labels: { cluster: 'kubernetes', node: 'machine' } }],
        relabel_configs: relabelings.map((relabeling) => ({
          target_label: relabeling.targetLabel,
          replacement: relabeling.replacement,
        })),
      };
    });
  }

  #secret({ name, key }: { name: string; key: string }): string {
    const value = this.#secrets[name]?.[key];
    if (value === undefined) throw new Error(`there is no Secret ${name} with the key ${key}`);
    return value;
  }

  /** Writes the files of a projected volume into a new folder. */
  #mount({ projected }: Volume): string {
    const files = projected!.sources.flatMap(({ secret: { name, items } }) =>
      items === undefined
        ? Object.entries(this.#secrets[name]!)
        : items.map(({ key, path }): [string, string] => [path, this.#secret({ name, key })]),
    );
    return new SecretFolder(this.#folder, Object.fromEntries(files)).path;
  }

  /**
   * Returns the environment of a container. As in Kubernetes, `$(NAME)` is replaced only if NAME is defined earlier.
   */
  #environment(
    { env, envFrom = [], volumeMounts }: Container,
    { volumes }: { volumes: readonly Volume[] },
  ): NodeJS.ProcessEnv {
    const own: Record<string, string> = {};
    for (const { secretRef } of envFrom) Object.assign(own, this.#secrets[secretRef.name]);
    for (const { name, value, valueFrom } of env)
      own[name] = valueFrom
        ? this.#secret(valueFrom.secretKeyRef)
        : value!.replaceAll(/\$\((\w+)\)/g, (whole, other: string) => own[other] ?? whole);
    const mount = volumeMounts.find(({ mountPath }) => mountPath === own['PGQUORUM_SECRETS_DIR'])!;
    own['PGQUORUM_SECRETS_DIR'] = this.#mount(volumes.find(({ name }) => name === mount.name)!);
    // A real pod has its own cache folder. Here the default folder would be shared with other programs of the machine.
    return cleanEnvironment({
      ...own,
      XDG_CACHE_HOME: join(this.#folder, 'cache'),
      PATH: `${dirname(process.execPath)}:${process.env['PATH']}`,
    });
  }

  async [Symbol.asyncDispose](): Promise<void> {
    await Promise.all(this.#running.map(({ process }) => process.end('SIGKILL', 60_000)));
  }
}
