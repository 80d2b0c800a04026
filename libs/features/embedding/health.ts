/**
 * Finds rows that wait for their embedding. All replicas have the same rows, so a collection gets one problem. Pure.
 */
import { actions, advise } from '#core/platform/errors/actions.ts';
import { otherwise, type Evidence, type Finding, type Health, type HealthCheck } from '#core/health/index.ts';
import { rowsSql } from '#core/postgres/expressions.ts';
import { embeddingStateColumns, type EmbeddingState } from '#core/tables/index-state.ts';

type State = NonNullable<Health['embedding']>[number];

/** How long a row may wait before that is a problem. The time is shorter if the last attempt has failed. */
const patienceMs = { usual: 300_000, afterFailure: 10_000 };

interface Details {
  /** The collections with rows that wait for their embedding, or have failed. */
  readonly embedding?: readonly (EmbeddingState & { readonly collection: string })[];
}

const embeddingSql = `select i.collection, ${embeddingStateColumns} from pgquorum.embedding_state i
  where i.waiting > 0 or i.failed > 0 or not i.is_scanned and i.problem is not null order by i.collection`;

const embeddingOf = ({ nodes }: Evidence<Details>): State[] =>
  nodes.flatMap(({ name, details }) => (details?.embedding ?? []).map((state) => ({ node: name, ...state })));

export const check: HealthCheck<Details> = {
  detailsSql: `${rowsSql(embeddingSql)} as embedding`,

  findings: (evidence) =>
    [...Map.groupBy(embeddingOf(evidence), ({ collection }) => collection).values()].flatMap((states) => [
      ...behind(states),
      ...failed(states.toSorted((a, b) => b.failed - a.failed)[0]!),
    ]),

  status(evidence) {
    const embedding = embeddingOf(evidence);
    return embedding.length > 0 ? { embedding } : {};
  },

  gauges(gauge) {
    const unembedded = gauge(
      'pgquorum_unembedded_rows',
      'Rows that have a text and no embedding, by state: waiting or failed. No value if there is none.',
      ['node', 'collection', 'state'],
    );
    return ({ embedding = [] }) => {
      unembedded.reset();
      for (const { node, collection, ...counts } of embedding)
        for (const state of ['waiting', 'failed'] as const)
          unembedded.set({ node, collection, state }, counts[state]);
    };
  },
};

function behind(states: readonly State[]): Finding[] {
  const troubled = states.find(
    ({ problem, waiting, waitsMs }) =>
      problem !== null && (waiting === 0 || waitsMs > patienceMs.afterFailure),
  );
  // Only the node that tried to embed a text knows that this failed. The other nodes count the row as waiting.
  const failures = states.reduce((sum, nodeState) => sum + nodeState.failed, 0);
  const state =
    troubled ??
    states.find(({ waiting, failed, waitsMs }) => waiting + failed > failures && waitsMs > patienceMs.usual);
  if (state === undefined) return [];
  const { node, collection, waiting, problem } = state;
  const show = actions.collection(collection);
  const explanation =
    problem === null
      ? otherwise(
          'the endpoint embeds more slowly than texts came, or no replicator can take the lease pgquorum:embedder',
          advise`${show} shows whether they get fewer; if not, solve the other problems, or raise concurrency in
            PGQUORUM_EMBEDDERS`,
        )
      : otherwise(problem, advise`remove the cause; nothing is lost, and ${show} shows the rows that wait`);
  const what = `${waiting || 'some'} rows of ${collection} wait for their embedding, so searches by vector miss them`;
  return [{ code: 'embedding_behind', node, collection, what, ...explanation }];
}

function failed({ node, collection, failed: count, failedKey, error }: State): Finding[] {
  if (count === 0) return [];
  const explanation = otherwise(
    `row ${JSON.stringify(failedKey)}: ${error}`,
    advise`change or remove their texts; pgquorum.embedding_queue on node ${node} has each key with its error, and
      ${actions.collection(collection)} their number`,
  );
  const what = `${count} rows of ${collection} get no embedding, so searches by vector miss them`;
  return [{ code: 'embedding_failed', node, collection, what, ...explanation }];
}
