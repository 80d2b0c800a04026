/** Generates docs/reference/settings.md from the table in settings.ts. Pure. */
import { z } from 'zod';
import { wrapped } from '../wrapped.ts';
import {
  accessSettings,
  backupSettings,
  kafkaSecuritySettings,
  settingsTable,
  limitSettings,
  replicationSettings,
} from './settings.ts';

interface Shown {
  readonly env: string;
  readonly schema: z.ZodType;
  readonly fallback: unknown;
  readonly unit?: string;
  readonly about: string;
}

/** A short description of the allowed values. */
function rangeOf(schema: z.ZodType): string {
  const {
    type,
    enum: values,
    minimum,
    maximum,
    pattern,
    anyOf,
  } = z.toJSONSchema(schema, { unrepresentable: 'any', io: 'output' }) as {
    type?: string;
    enum?: unknown[];
    minimum?: number;
    maximum?: number;
    pattern?: string;
    anyOf?: { const?: unknown }[];
  };
  if (values !== undefined) return values.map((value) => `\`${String(value)}\``).join(', ');
  if (anyOf !== undefined && anyOf.every((choice) => choice.const !== undefined))
    return anyOf.map((choice) => `\`${String(choice.const)}\``).join(', ');
  if (minimum !== undefined && maximum !== undefined) return `${minimum} to ${maximum}`;
  if (pattern !== undefined) return `\`${pattern}\``;
  return type === 'array' ? 'list' : 'text';
}

function describe(entry: unknown): string {
  const { env, schema, fallback, unit, about } = entry as Shown;
  const value = fallback === undefined ? 'unset' : `\`${String(fallback)}\``;
  const range = rangeOf(schema);
  const facts = `${range}${unit === undefined || range === 'text' ? '' : ` ${unit}`}; default: ${value}`;
  return wrapped(`- **\`${env}\`** (${facts}). ${about}`, '  ');
}

type Key = keyof typeof settingsTable;

const entries = (...keys: readonly Key[]): unknown[] => keys.map((key) => settingsTable[key]);

const usual = entries(
  'nodes',
  'zone',
  'replicatorNodes',
  'host',
  'httpPort',
  'apiKeys',
  'url',
  'apiKey',
  'consistencyLevel',
  'replicationFactor',
  'backupTarget',
  'embedders',
  'rerankers',
);

/** Timeouts and limits that tests shorten. Their defaults fit nearly every cluster. */
const rare = entries('heartbeatIntervalMs', 'snapshotThreshold', 'resumeAfterMs');

/** The groups of settings that have their own heading in the document. */
const parts: Readonly<Record<string, object>> = {
  Replication: replicationSettings,
  Backups: backupSettings,
  'Keys, JWTs and TLS': accessSettings,
  'Limits of a gateway': limitSettings,
  'Access to Kafka': kafkaSecuritySettings,
};

const section = (title: string, shown: readonly unknown[]): string =>
  `## ${title}\n\n${shown.map(describe).join('\n')}\n`;

export function settingsDocument(): string {
  const isOrdinary = (entry: unknown): boolean => !usual.includes(entry) && !rare.includes(entry);
  const apart = new Set(Object.values(parts).flatMap((part) => Object.values(part) as unknown[]));
  const others = Object.values(settingsTable).filter((entry) => !apart.has(entry));
  const sections = [
    section('The settings that most clusters need', usual),
    ...Object.entries({ 'The programs': others, ...parts }).map(([title, part]) =>
      section(title, Object.values(part).filter(isOrdinary)),
    ),
    section('Rarely changed', rare),
  ];
  return `# Settings

pgquorum reads each setting from the environment, or under the same name from \`pgquorum.yaml\` in the current folder.
The environment wins. An unknown name that begins with \`PGQUORUM_\` is an error. All mistakes are reported together.

Variables that Kubernetes sets for a Service, such as \`PGQUORUM_HTTP_PORT=tcp://…\`, count as unset.

This page is generated from \`libs/core/src/platform/config/settings.ts\`. A test compares the two.

${sections.join('\n')}`;
}
