/** The definition of the job `ddl`. Pure. */
import { defineJob } from '../../jobs/job.ts';

export interface DdlJob {
  readonly arguments: {
    readonly collection: string;
    readonly statement: string;
    /** Who asked for it, for the history. */
    readonly by?: string | undefined;
  };
  readonly unit: 'nodes';
  readonly checkpoint: {
    /** The nodes on which `create index` has begun. An index that exists there was made by this job. */
    readonly begun?: readonly string[];
    readonly dropped?: number;
    readonly altered?: true;
  };
  readonly result: {
    readonly collection: string;
    readonly statement: string;
    readonly nodes: readonly string[];
  };
}
export const ddlJob = defineJob<DdlJob>({ kind: 'ddl', unit: 'nodes' });
