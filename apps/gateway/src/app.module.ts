/** The application: a module for each feature, on top of the core. */
import { Module, type DynamicModule } from '@nestjs/common';
import { CoreModule, type AppParts } from '#host/gateway/core.module.ts';
import { AliasesModule } from './controllers/aliases.ts';
import { AttachSchemasModule } from '#features/attach/gateway/module.ts';
import { BackupScheduleModule } from '#features/backup/gateway/schedule.ts';
import { BackupsModule } from '#features/backup/gateway/backups.ts';
import { ClashesModule } from './controllers/clashes.ts';
import { CollectionsModule } from './controllers/collections.ts';
import { ConflictsModule } from './controllers/conflicts.ts';
import { ConsoleModule } from './controllers/console.ts';
import { ControlModule } from './controllers/control.ts';
import { DeadLettersModule } from './controllers/dead-letters.ts';
import { EmbeddedNodesModule } from './controllers/embedded-nodes.ts';
import { InDoubtModule } from '#features/transactions/gateway/in-doubt.ts';
import { JobsModule } from './controllers/jobs.ts';
import { LeasesModule } from './controllers/leases.ts';
import { LinesModule } from '#features/import-export/gateway/module.ts';
import { McpModule } from './controllers/mcp.ts';
import { OverviewModule } from './controllers/overview.ts';
import { ReplicationModule } from './controllers/replication.ts';
import { SchemaChangesModule } from './controllers/schema-changes.ts';
import { ShardsModule } from './controllers/shards.ts';
import { StatusModule } from './controllers/status.ts';
import { StreamsModule } from '#features/change-streams/gateway/module.ts';
import { TransactionsModule } from '#features/transactions/gateway/transactions.ts';
import { VectorsModule } from './controllers/vectors/vectors.module.ts';
import { VersionsModule } from './controllers/versions.ts';

export const features = [
  CollectionsModule,
  AttachSchemasModule,
  AliasesModule,
  SchemaChangesModule,
  VectorsModule,
  LinesModule,
  TransactionsModule,
  InDoubtModule,
  ConflictsModule,
  ClashesModule,
  DeadLettersModule,
  ReplicationModule,
  StreamsModule,
  ControlModule,
  VersionsModule,
  EmbeddedNodesModule,
  LeasesModule,
  ShardsModule,
  BackupsModule,
  BackupScheduleModule,
  StatusModule,
  OverviewModule,
  JobsModule,
  ConsoleModule,
  McpModule,
];

@Module({ imports: features })
export class AppModule {
  static with(parts: AppParts): DynamicModule {
    return { module: AppModule, imports: [CoreModule.with(parts)] };
  }
}
