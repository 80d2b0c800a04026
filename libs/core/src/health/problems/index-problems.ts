/** Finds the indexes that a concurrent build has left invalid. Pure. */
import { otherwise } from './causes.ts';
import type { ExaminedNode, Evidence } from './evidence.ts';
import type { Finding } from './problem.ts';

export const indexFindings = ({ nodes }: Evidence): Finding[] => nodes.flatMap(invalid);

const invalid = ({ name: node, details }: ExaminedNode): Finding[] =>
  (details?.schemas?.invalidIndexes ?? []).map(({ name, problem }) => ({
    code: 'index_invalid',
    node,
    what: `index ${name} is invalid on node ${node}, so queries do not use it, and it may admit duplicates`,
    ...(problem === null
      ? otherwise(
          `a statement with "concurrently" has failed on node ${node}`,
          `as the migration role, run "drop index concurrently ${name}" there, and create it again if you need it`,
        )
      : otherwise(
          `node ${node} cannot build the index: ${problem}`,
          `remove the cause on node ${node}, such as a duplicate row; its replicator tries again within ten minutes`,
        )),
  }));
