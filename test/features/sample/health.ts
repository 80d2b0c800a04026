/** Finds the nodes that have large objects. Pure: the core runs the SQL. */
import { otherwise, type Finding, type HealthCheck } from '#core/health/index.ts';

interface Details {
  readonly hasLargeObjects: boolean;
}

export const check: HealthCheck<Details> = {
  // The core and all features share one select list, so the name of each column must be unique among them.
  detailsSql: 'exists (select from pg_largeobject_metadata) as "hasLargeObjects"',

  // A node that does not answer has no details. The core reports that.
  findings: ({ nodes }) =>
    nodes.filter(({ details }) => details?.hasLargeObjects === true).map(({ name }) => findingOn(name)),
};

const findingOn = (node: string): Finding => ({
  // The sample borrows this code. A real feature adds its own to `problemCodes`.
  code: 'large_objects',
  node,
  what: `node ${node} has large objects, which no other node has`,
  ...otherwise('large objects are not replicated', 'copy them into columns of type bytea, and remove them'),
});
