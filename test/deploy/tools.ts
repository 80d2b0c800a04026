/** The files in deploy/, and the programs that check them. */
import { spawnSync } from 'node:child_process';
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { parse, parseAllDocuments } from 'yaml';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { run } from '#local-cluster/process.ts';
import { skipped } from '#testing/variables.ts';

const probes = {
  helm: ['helm', 'version'],
  prometheus: ['promtool', '--version'],
  systemd: ['systemd-analyze', '--version'],
} as const;

/** Whether all these tools can be used. scripts/test.mjs reports the tests that are skipped because one is missing. */
export const available = (...tools: (keyof typeof probes)[]): boolean =>
  tools.every((tool) => !skipped.has(tool) && spawnSync(probes[tool][0], [probes[tool][1]]).status === 0);

export const deployPath = (path: string): string => join(projectRoot, 'deploy', path);
export const deployText = (path: string): string => readFileSync(deployPath(path), 'utf8');

/** Returns what the program has printed. Throws if it fails. */
export async function outputOf(
  program: string,
  args: readonly string[],
  options?: Parameters<typeof run>[2],
): Promise<string> {
  const { code, stdout, stderr } = await run(program, args, options);
  if (code !== 0)
    throw new Error(`${program} ${args.join(' ')} ended with code ${code}:\n${stdout}${stderr}`);
  return stdout;
}

export interface Alert {
  readonly alert: string;
  readonly expr: string;
  readonly labels: { readonly severity: string };
  readonly annotations: { readonly summary: string; readonly runbook_url: string };
}

export interface Rules {
  readonly groups: { readonly rules: (Alert | { readonly record: string; readonly expr: string })[] }[];
}

export const rulesPath = 'helm/monitoring/alerts.yaml';
export const rules = parse(deployText(rulesPath)) as Rules;
export const alertsIn = ({ groups }: Rules): Alert[] =>
  groups.flatMap((group) => group.rules).filter((rule) => 'alert' in rule);

type Labels = Readonly<Record<string, string>>;
export type Probe = {
  readonly httpGet: { readonly path: string; readonly port: string; readonly scheme: string };
};

export interface Container {
  readonly name: string;
  readonly args: string[];
  readonly env: {
    name: string;
    value?: string;
    valueFrom?: { secretKeyRef: { name: string; key: string } };
  }[];
  readonly envFrom?: { secretRef: { name: string } }[];
  readonly ports: { name: string; containerPort: number }[];
  readonly volumeMounts: { name: string; mountPath: string }[];
  readonly startupProbe: Probe;
  readonly livenessProbe: Probe;
  readonly readinessProbe: Probe;
}

export interface Volume {
  readonly name: string;
  readonly projected?: { sources: { secret: { name: string; items?: { key: string; path: string }[] } }[] };
}

/** The fields that tests read. Which of them exist depends on the kind. */
export interface Manifest {
  readonly apiVersion: string;
  readonly kind: string;
  readonly metadata: { readonly name: string };
  readonly data: Labels;
  readonly spec: Rules & {
    readonly replicas: number;
    readonly selector: { readonly matchLabels?: Labels };
    readonly podMetricsEndpoints: {
      readonly port: string;
      readonly path: string;
      readonly honorLabels: boolean;
      readonly relabelings: { targetLabel: string; replacement: string }[];
      readonly authorization?: { credentials: { name: string; key: string } };
    }[];
    readonly template: {
      readonly metadata: { readonly labels: Labels };
      readonly spec: { initContainers?: Container[]; containers: Container[]; volumes: Volume[] };
    };
  };
}

/** The arguments with which Helm takes the example's values, and then further ones from its standard input. */
export const chartArguments = [
  deployPath('helm'),
  `--values=${deployPath('cloudnative-pg/values.yaml')}`,
  '--values=-',
];

/** Renders the chart with the values of the example. `values` overrides them. */
export async function render(values: object, ...options: string[]): Promise<Manifest[]> {
  const input = JSON.stringify({ image: { repository: 'example/pgquorum' }, ...values });
  const text = await outputOf('helm', ['template', ...chartArguments, '--name-template=x', ...options], {
    input,
  });
  return parseAllDocuments(text).map((document) => document.toJS() as Manifest);
}

export const ofKind = (manifests: readonly Manifest[], kind: string): Manifest[] =>
  manifests.filter((manifest) => manifest.kind === kind);

/** The Deployments and Jobs whose pods a PodDisruptionBudget, a Service or a PodMonitor selects. */
export function selectedBy(manifests: readonly Manifest[], { spec: { selector } }: Manifest): Manifest[] {
  const wanted = Object.entries(selector.matchLabels ?? selector);
  return [...ofKind(manifests, 'Deployment'), ...ofKind(manifests, 'Job')].filter(({ spec }) =>
    wanted.every(([label, value]) => spec.template.metadata.labels[label] === value),
  );
}
