/** The definition of the job `ddl`. Pure. */
import { defineJob } from '../../jobs/job.ts';

export interface DdlJob {
  readonly arguments: {
    readonly collection: string;
    readonly statement: string;
    /** Who asked for the statement. Recorded in the history of the cluster's decisions. */
    readonly by?: string | undefined;
  };
  readonly unit: 'nodes';
  readonly checkpoint: {
    /** The nodes on which a statement about an index has begun. If the index exists there, this job has made it. */
    readonly begun?: readonly string[];
    readonly altered?: true;
  };
  readonly result: {
    readonly collection: string;
    readonly statement: string;
    readonly nodes: readonly string[];
  };
}
export const ddlJob = defineJob<DdlJob>({ kind: 'ddl', unit: 'nodes' });
