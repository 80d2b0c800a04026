/** The application: a module for each feature, on top of the core. */
import { Module, type DynamicModule } from '@nestjs/common';
import { CoreModule, type AppParts } from './core.module.ts';
import { AliasesModule } from './features/aliases.ts';
import { AttachSchemasModule } from './features/attach-schemas.ts';
import { BackupScheduleModule } from './features/backup-schedule.ts';
import { BackupsModule } from './features/backups.ts';
import { ClashesModule } from './features/clashes.ts';
import { CollectionsModule } from './features/collections.ts';
import { ConflictsModule } from './features/conflicts.ts';
import { ConsoleModule } from './features/console.ts';
import { ControlModule } from './features/control.ts';
import { DeadLettersModule } from './features/dead-letters.ts';
import { EmbeddedNodesModule } from './features/embedded-nodes.ts';
import { InDoubtModule } from './features/in-doubt.ts';
import { JobsModule } from './features/jobs.ts';
import { LeasesModule } from './features/leases.ts';
import { LinesModule } from './features/lines/lines.module.ts';
import { McpModule } from './features/mcp.ts';
import { OverviewModule } from './features/overview.ts';
import { ReplicationModule } from './features/replication.ts';
import { SchemaChangesModule } from './features/schema-changes.ts';
import { ShardsModule } from './features/shards.ts';
import { StatusModule } from './features/status.ts';
import { StreamsModule } from './features/streams/streams.module.ts';
import { TransactionsModule } from './features/transactions.ts';
import { VectorsModule } from './features/vectors/vectors.module.ts';
import { VersionsModule } from './features/versions.ts';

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
