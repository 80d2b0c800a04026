/**
 * What a feature gives to the applications. libs/features/index.ts lists the features, and
 * docs/internals/features.md explains how to write one.
 *
 * Settings and commands are only declarations, which load quickly. Each other part is a module that is loaded only by
 * the processes that need it. So the command line starts without Nest, and a gateway without the loops.
 */
import type { Type } from '@nestjs/common';
import type { Operation } from '#api/operation.ts';
import type { HealthCheck } from '#core/health/index.ts';
import type { FeatureSettings } from '#core/platform/config/settings.ts';
import type { Catalog } from './cli/command.ts';
import type { MakeReplicatorPart } from './replicator/replication.ts';

interface Parts {
  /** Its operations, by their ids. */
  readonly contract: { readonly api: Readonly<Record<string, Operation>> };
  /** The Nest module whose controllers serve its operations. */
  readonly gateway: { readonly FeatureModule: Type };
  /** Its loops and jobs. */
  readonly replicator: { readonly replicatorPart: MakeReplicatorPart };
  readonly health: { readonly check: HealthCheck };
}

type LateParts = { readonly [Name in keyof Parts]?: () => Promise<Parts[Name]> };

export interface Feature extends FeatureSettings, LateParts {
  readonly commands?: Catalog;
}

/** Loads one part of each feature that has it, in the order of the list. */
export const loadParts = <Name extends keyof Parts>(
  features: readonly Feature[],
  name: Name,
): Promise<Parts[Name][]> =>
  Promise.all(features.flatMap((feature) => (feature[name]?.() ?? []) as Promise<Parts[Name]>[]));

export const loadChecks = async (features: readonly Feature[]): Promise<HealthCheck[]> =>
  (await loadParts(features, 'health')).map(({ check }) => check);
