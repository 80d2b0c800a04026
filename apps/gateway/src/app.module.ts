/** The application: the modules that serve the operations of the core, and a module for each feature. */
import { Module, type DynamicModule } from '@nestjs/common';
import { CoreModule, type AppParts } from '#host/gateway/core.module.ts';
import { AliasesModule } from './controllers/aliases.ts';
import { ClashesModule } from './controllers/clashes.ts';
import { CollectionsModule } from './controllers/collections.ts';
import { ConflictsModule } from './controllers/conflicts.ts';
import { ConsoleModule } from './controllers/console.ts';
import { ControlModule } from './controllers/control.ts';
import { DeadLettersModule } from './controllers/dead-letters.ts';
import { EmbeddedNodesModule } from './controllers/embedded-nodes.ts';
import { JobsModule } from './controllers/jobs.ts';
import { LeasesModule } from './controllers/leases.ts';
import { McpModule } from './controllers/mcp.ts';
import { OverviewModule } from './controllers/overview.ts';
import { ReplicationModule } from './controllers/replication.ts';
import { SchemaChangesModule } from './controllers/schema-changes.ts';
import { ShardsModule } from './controllers/shards.ts';
import { StatusModule } from './controllers/status.ts';
import { loadChecks, loadParts, type Feature } from '#host/feature.ts';
import { VectorsModule } from './controllers/vectors/vectors.module.ts';
import { VersionsModule } from './controllers/versions.ts';
import { EventsModule } from './controllers/events/events.controller.ts';

export const coreModules = [
  CollectionsModule,
  AliasesModule,
  SchemaChangesModule,
  VectorsModule,
  ConflictsModule,
  ClashesModule,
  DeadLettersModule,
  ReplicationModule,
  EventsModule,
  ControlModule,
  VersionsModule,
  EmbeddedNodesModule,
  LeasesModule,
  ShardsModule,
  StatusModule,
  OverviewModule,
  JobsModule,
  ConsoleModule,
  McpModule,
];

@Module({ imports: coreModules })
export class AppModule {
  static async with(parts: Omit<AppParts, 'checks'>, features: readonly Feature[]): Promise<DynamicModule> {
    const core = CoreModule.with({ ...parts, checks: await loadChecks(features) });
    const ofFeatures = (await loadParts(features, 'gateway')).map(({ FeatureModule }) => FeatureModule);
    return { module: AppModule, imports: [core, ...ofFeatures] };
  }
}
