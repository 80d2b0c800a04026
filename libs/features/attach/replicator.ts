import type { MakeReplicatorPart } from '#host/replicator/replication.ts';
import { attachJob } from './table/attach-progress.ts';
import { attachSchemaJob } from './schema/request.ts';
import { attachSchemaWork } from './schema/job.pg.ts';
import { attachWork } from './table/attach-job.pg.ts';

export const replicatorPart: MakeReplicatorPart = ({ cluster, pgBin }) => ({
  jobs: ({ logger, limiters }) => ({
    ...attachJob.runBy(attachWork({ cluster, logger, limiters })),
    ...attachSchemaJob.runBy(attachSchemaWork({ cluster, logger, limiters, pgBin })),
  }),
});
