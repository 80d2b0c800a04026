/** Returns the plan with which the first node would search for the words of a search. */
import { readCollection } from '#core/tables/catalog.pg.ts';
import { withConnection } from '#core/postgres/connect.pg.ts';
import { parseSearch } from '#features/search/queries/request.ts';
import { searchStatement } from '#features/search/queries/statement.ts';
import type { TestGateway } from '../support/gateway-fixture.ts';

export async function textPlan(
  { nodes }: TestGateway,
  name: string,
  body: { readonly embedding: readonly number[]; readonly text: string },
): Promise<string> {
  return withConnection(nodes[0]!, { application: 'a test', byKey: true }, async (client) => {
    const collection = (await readCollection(client, name))!;
    const { text, values } = searchStatement(
      collection,
      { request: parseSearch(body, collection.definition), near: JSON.stringify(body.embedding) },
      { shards: null, way: { kind: 'text' } },
    );
    const plan = await client.query<{ 'QUERY PLAN': string }>(`explain ${text}`, [...values]);
    return plan.rows.map((line) => line['QUERY PLAN']).join('\n');
  });
}
