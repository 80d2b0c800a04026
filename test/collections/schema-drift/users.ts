import { setTimeout as sleep } from 'node:timers/promises';
import { expect } from '@jest/globals';
import pg from 'pg';

/** Runs `work` while users write on every node. Their statements work whatever columns the table has. */
export async function whileWriting<T>(
  nodes: readonly { readonly url: string }[],
  name: string,
  work: () => Promise<T>,
): Promise<T> {
  let over = false;
  const writers = nodes.map(async ({ url }, place) => {
    const client = new pg.Client(url);
    await client.connect();
    let at = 0;
    for (; !over; at++) {
      await client.query(
        `insert into ${name} (id, embedding, metadata) values ($1, '[1,2,3]', '{}') on conflict (id) do update
          set metadata = jsonb_build_object('at', $2::int)`,
        [`${place}-${at % 20}`, at],
      );
      await sleep(at < 10 ? 20 : 100);
      if (at % 7 === 0) await client.query(`delete from ${name} where id = $1`, [`${place}-${at % 20}`]);
    }
    await client.end();
    return at;
  });
  try {
    return await work();
  } finally {
    over = true;
    for (const written of await Promise.all(writers)) expect(written).toBeGreaterThan(5);
  }
}
