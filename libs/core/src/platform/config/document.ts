/** Generates docs/reference/settings.md from the table in settings.ts. Pure. */
import { z } from 'zod';
import { wrapped } from '../wrapped.ts';
import {
  accessSettings,
  kafkaSecuritySettings,
  limitSettings,
  replicationSettings,
  settingsOfFeature,
  settingsTable,
  type FeatureSettings,
  type Setting,
  type SettingsTable,
} from './settings.ts';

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

function describe({ env, schema, fallback, unit, about }: Setting): string {
  const value = fallback === undefined ? 'unset' : `\`${String(fallback)}\``;
  const range = rangeOf(schema);
  const facts = `${range}${unit === undefined || range === 'text' ? '' : ` ${unit}`}; default: ${value}`;
  return wrapped(`- **\`${env}\`** (${facts}). ${about}`, '  ');
}

type Key = keyof typeof settingsTable;

const entries = (...keys: readonly Key[]): Setting[] => keys.map((key) => settingsTable[key]);

const usualOfCore = entries(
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
);

/** Timeouts and limits that tests shorten. Their defaults fit nearly every cluster. */
const rare = entries('heartbeatIntervalMs', 'snapshotThreshold', 'resumeAfterMs');

/** The groups of settings that have their own heading in the document. */
const parts: Readonly<Record<string, SettingsTable>> = {
  Replication: replicationSettings,
  'Keys, JWTs and TLS': accessSettings,
  'Limits of a gateway': limitSettings,
  'Access to Kafka': kafkaSecuritySettings,
};

const titleOf = ({ name }: FeatureSettings): string =>
  name[0]!.toUpperCase() + name.slice(1).replaceAll('-', ' ');

const section = (title: string, shown: readonly Setting[]): string =>
  `## ${title}\n\n${shown.map(describe).join('\n')}\n`;

export function settingsDocument(features: readonly FeatureSettings[]): string {
  const ofFeatures = features
    .filter(({ settings }) => settings !== undefined)
    .map((feature) => [titleOf(feature), Object.values(settingsOfFeature(feature))] as const);
  const usual = [...usualOfCore, ...ofFeatures.flatMap(([, own]) => own.filter(({ isUsual }) => isUsual))];
  const isOrdinary = (entry: Setting): boolean => !usual.includes(entry) && !rare.includes(entry);
  const apart = new Set(Object.values(parts).flatMap((part) => Object.values(part)));
  const others = Object.values(settingsTable).filter((entry) => !apart.has(entry));
  const sections = [
    section('The settings that most clusters need', usual),
    ...[...Object.entries({ 'The programs': others, ...parts }), ...ofFeatures]
      .map(([title, part]) => [title, Object.values(part).filter(isOrdinary)] as const)
      .filter(([, shown]) => shown.length > 0)
      .map(([title, shown]) => section(title, shown)),
    section('Rarely changed', rare),
  ];
  return `# Settings

pgquorum reads each setting from the environment, or under the same name from \`pgquorum.yaml\` in the current folder.
The environment wins. An unknown name that begins with \`PGQUORUM_\` is an error. All mistakes are reported together.

Variables that Kubernetes sets for a Service, such as \`PGQUORUM_HTTP_PORT=tcp://…\`, count as unset.

This page is generated from \`libs/core/src/platform/config/settings.ts\`, and from the \`settings.ts\` of each feature.
A test compares them.

${sections.join('\n')}`;
}
