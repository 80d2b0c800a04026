/** Users who write through the gateway and with SQL while nodes come and go. */
import { setTimeout as sleep } from 'node:timers/promises';
import type { Cluster } from '../harness/cluster.ts';

/** Writes to `docs` until it is stopped, with SQL on the nodes at `places`. */
export async function startUsers(cluster: Cluster, places: readonly number[]) {
  /** Ids of acknowledged rows, each of which is written once. */
  const written: string[] = [];
  /** Answers of the gateway that are no success, and SQLSTATEs of refused statements. */
  const refused: string[] = [];
  const refusedSql: string[] = [];
  const sessions = await Promise.all(places.map((place) => cluster.session(place)));
  // Each statement writes a new row, and a row that all nodes write.
  const sql = `insert into docs (id, embedding) values ($1, '[1,1,1]'), ($2, '[1,2,1]')
    on conflict (id) do update set embedding = excluded.embedding`;
  let isStopped = false;
  const write = async (): Promise<void> => {
    for (let at = 0; !isStopped; at += 1) {
      const { status, body } = await cluster.gateway.send('POST', '/v1/collections/docs/vectors', {
        body: { vectors: [{ id: `w${at % 50}`, embedding: [at, 1, 2] }] },
      });
      if (status !== 200 || (body as { results: object[] }).results.some((result) => 'error' in result))
        refused.push(JSON.stringify(body));
      for (const [index, session] of sessions.entries()) {
        const id = `n${places[index]}-${at}`;
        await session.query(sql, [id, `s${id.length}`]).then(
          () => written.push(id),
          (cause: { code?: string }) => refusedSql.push(cause.code ?? String(cause)),
        );
      }
      // The first rows are written quickly, because tests wait for them.
      await sleep(written.length > 20 ? 400 : 50);
    }
  };
  const done = write();
  const stop = (): Promise<void> => {
    isStopped = true;
    return done;
  };
  return cluster.use({ written, refused, refusedSql, stop, [Symbol.asyncDispose]: stop });
}
