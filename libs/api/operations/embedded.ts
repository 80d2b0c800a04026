/**
 * The embedded nodes of `pgquorum up`: operations that cause an outage or a conflict, to show how the cluster reacts.
 */
import { z } from 'zod';
import { roundTripMsMax } from '#core/platform/config/round-trips.ts';
import type { EmbeddedNodeView, LinkView } from '#local-cluster/channel.ts';
import { operations } from '../operation.ts';
import { answer, emptyBody, filters, metadata, nodeName, shows } from '../schemas.ts';

const embeddedNode = shows<EmbeddedNodeView>()(
  z
    .object({
      name: z.string(),
      state: z
        .enum(['running', 'starting', 'stopped'])
        .describe('A node is `stopped` only on request. After a crash it is `starting`.'),
    })
    .meta({ id: 'EmbeddedNode' }),
);

const link = shows<LinkView>()(
  z
    .object({
      zones: z.array(z.string()).describe('The two zones that it connects.'),
      roundTripMs: z.int(),
      cut: z.boolean(),
    })
    .meta({ id: 'EmbeddedLink' }),
);

const allLinks = answer('All links.', z.object({ items: z.array(link) }).meta({ id: 'EmbeddedLinkPage' }));

const ofOneNode = {
  repeatable: true,
  needs: ['cluster:admin'],
  params: z.object({ node: nodeName }),
  body: emptyBody,
  bodyOptional: true,
  answers: answer('The node.', embeddedNode),
} as const;

export const embeddedOperations = operations('embedded nodes', {
  listEmbeddedNodes: {
    summary: 'The embedded nodes. The list is empty if the cluster runs on other databases.',
    guide: 'operating/nodes.md#stopping-an-embedded-node',
    http: 'GET /v1/embedded/nodes',
    client: { itemsOf: 'embedded.nodes' },
    needs: ['cluster:admin'],
    answers: answer(
      'The nodes.',
      z.object({ items: z.array(embeddedNode) }).meta({ id: 'EmbeddedNodePage' }),
    ),
  },
  stopEmbeddedNode: {
    summary: 'Stops the Postgres of an embedded node, unless the cluster would lose its majority.',
    http: 'POST /v1/embedded/nodes/{node}/stop',
    client: 'embedded.stop',
    audit: { action: 'embedded.stop', fields: ['node'] },
    ...ofOneNode,
  },
  startEmbeddedNode: {
    summary: 'Starts the Postgres of an embedded node that was stopped.',
    http: 'POST /v1/embedded/nodes/{node}/start',
    client: 'embedded.start',
    audit: { action: 'embedded.start', fields: ['node'] },
    ...ofOneNode,
  },
  listEmbeddedLinks: {
    summary: 'The simulated links between the zones. The list is empty without PGQUORUM_ROUND_TRIP_MS.',
    guide: 'operating/nodes.md#stopping-an-embedded-node',
    http: 'GET /v1/embedded/links',
    client: { itemsOf: 'embedded.links' },
    needs: ['cluster:admin'],
    answers: allLinks,
  },
  changeEmbeddedLinks: {
    summary: 'Cuts, heals or delays simulated links between the zones.',
    http: 'POST /v1/embedded/links',
    client: 'embedded.changeLinks',
    repeatable: true,
    needs: ['cluster:admin'],
    audit: { action: 'embedded.links', fields: ['zones', 'cut', 'roundTripMs'] },
    body: z
      .strictObject({
        zones: z
          .array(filters.text)
          .max(2)
          .optional()
          .describe(
            'Two zones mean the link between them, and one zone means its links. Default: all links.',
          ),
        cut: z.boolean().optional().describe('A link that is cut drops all data, and reports no error.'),
        roundTripMs: z.int().min(0).max(roundTripMsMax).optional(),
      })
      .meta({ id: 'EmbeddedLinkChange' }),
    answers: allLinks,
  },
  catchUpEmbeddedNodes: {
    summary:
      'Waits until each embedded node has applied all earlier writes and schema changes of the others.',
    guide: 'guides/testing.md',
    http: 'GET /v1/embedded/catch-up',
    client: 'embedded.catchUp',
    needs: ['cluster:admin'],
    answers: answer(
      'The answer comes when all nodes have caught up, or after a few seconds.',
      z
        .object({ behind: z.array(z.string()).describe('What each node that has not caught up waits for.') })
        .meta({ id: 'EmbeddedCatchUp' }),
    ),
  },
  makeConflict: {
    summary:
      'Makes a conflict: two embedded nodes change the metadata of a row, and neither has seen the other.',
    http: 'POST /v1/embedded/conflict',
    client: 'embedded.makeConflict',
    needs: ['cluster:admin'],
    audit: { action: 'embedded.conflict', fields: ['collection', 'id'] },
    body: z
      .strictObject({
        collection: filters.collection,
        id: filters.text,
        first: metadata.describe('The fields that the first node sets. This write usually loses.'),
        second: metadata.describe('The fields that the second node sets.'),
      })
      .meta({ id: 'ConflictingWrites' }),
    answers: answer(
      'The nodes that took the writes. The conflict is recorded when the changes arrive.',
      z.object({ first: z.string(), second: z.string() }).meta({ id: 'ConflictingNodes' }),
    ),
  },
});
