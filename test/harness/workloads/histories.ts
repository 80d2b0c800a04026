/** Clients that write and read the same few keys, and record histories for checkers/order.ts and versions.ts. */
import { setTimeout as sleep } from 'node:timers/promises';
import { expect } from '@jest/globals';
import { PgquorumClient } from '../../../libs/client/index.ts';
import { anomaliesOf, type Step, type Write } from '../checkers/order.ts';
import { problemsOf, type Answered, type Event, type Shown, type WriteEvent } from '../checkers/versions.ts';
import { hasCode, patient, type Client, type Workload } from '../run.ts';
import { upsert } from './keys.ts';

/** The clients switch to new keys after this many steps, because the checkers compare all steps of a key pairwise. */
const stepsPerKeys = 400;

const unlessMissing = (cause: unknown): null => {
  if (!hasCode(cause, 'vector_not_found')) throw cause;
  return null;
};

/** Requests at QUORUM that are retried until they get a response. Every sixth write loses its first response. */
export const orderedWrites: Workload = async (run) => {
  const rows = await run.collection('everywhere');
  const counted = await run.collection('counted');
  await upsert(
    run.client().api,
    counted,
    { id: 'ordered', embedding: null },
    { ...patient, consistency: 'all' },
  );
  const history: Step[] = [];
  let writes = 0;
  let lostAnswers = 0;

  async function write(
    client: Client,
    { kind, key }: Pick<Write, 'kind' | 'key'>,
    send: (api: PgquorumClient, metadata: Record<string, string | boolean>) => Promise<unknown>,
  ): Promise<Write> {
    const name = `w${(writes += 1)}`;
    const losesAnswer = writes % 6 === 0;
    const began = performance.now();
    let tries = 0;
    let ended = Infinity;
    let isRefused = false;
    const lossy: typeof fetch = async (input, init) => {
      tries += 1;
      const response = await client.fetch(input, init);
      if (!response.ok || ended < Infinity) return response;
      ended = performance.now();
      if (!losesAnswer) return response;
      lostAnswers += 1;
      await Promise.all([response.text(), sleep(client.choice.below(1500))]);
      throw new TypeError('the answer was lost');
    };
    try {
      await send(new PgquorumClient({ url: 'http://balancer', fetch: lossy }), { last: name, [name]: true });
    } catch (cause) {
      if (!hasCode(cause, 'vector_not_found', 'version_mismatch')) throw cause;
      // If a retry is refused, an earlier attempt may still have taken effect.
      isRefused = tries === 1;
      if (isRefused && hasCode(cause, 'vector_not_found'))
        history.push({ kind: 'read', key, began, ended: performance.now(), last: null, earlier: [] });
    } finally {
      if (!isRefused) history.push({ kind, key, name, began, ended });
    }
    return { kind, key, name, began, ended };
  }

  async function read({ api }: Client, key: string) {
    const began = performance.now();
    const row = await api.vectors.get(rows, key, patient).catch(unlessMissing);
    const { last = null, ...names } = (row?.metadata ?? {}) as { last?: string };
    const shown = { last, earlier: Object.keys(names).filter((name) => name !== last) };
    history.push({ kind: 'read', key, began, ended: performance.now(), ...shown });
    return row && { shown, version: row.version!.text };
  }

  async function count({ api }: Client): Promise<void> {
    const began = performance.now();
    const { views = 0 } = (await api.vectors.get(counted, 'ordered', patient)).crdt as { views?: number };
    history.push({ kind: 'count', key: 'counter', began, ended: performance.now(), value: views });
  }

  async function step(client: Client): Promise<boolean> {
    const key = `ordered ${Math.floor(history.length / stepsPerKeys)}.${client.choice.below(3)}`;
    const kind = client.choice.weighted({
      upsert: 25,
      delete: 10,
      patch: 10,
      swap: 10,
      increment: 8,
      count: 5,
      read: 32,
    });
    if (kind === 'read') await read(client, key);
    else if (kind === 'count') await count(client);
    else if (kind === 'increment')
      await write(client, { kind, key: 'counter' }, (api) =>
        api.vectors.patch(counted, 'ordered', { crdt: { views: { increment: 1 } } }, patient),
      );
    else if (kind === 'delete')
      await write(client, { kind, key }, (api) => api.vectors.delete(rows, key, patient));
    else if (kind === 'upsert')
      await write(client, { kind, key }, (api, metadata) =>
        upsert(api, rows, { id: key, embedding: null, metadata }, patient),
      );
    else {
      const found = kind === 'swap' ? await read(client, key) : null;
      const { began, ended } = await write(client, { kind: 'patch', key }, (api, metadata) =>
        api.vectors.patch(rows, key, { metadata }, { ...patient, ifMatch: found?.version }),
      );
      if (found !== null && ended < Infinity)
        history.push({ kind: 'read', key, began, ended, ...found.shown });
    }
    return true;
  }

  return {
    steps: { 'ordered requests': step },
    pauseMs: 500,
    clients: 3,
    check: async () => {
      const client = run.client();
      for (const key of new Set(history.map((operation) => operation.key)))
        await (key === 'counter' ? count(client) : read(client, key));
      expect(anomaliesOf(history)).toEqual([]);
      expect(lostAnswers).toBeGreaterThan(0);
    },
  };
};

/** Writes at all levels, reads at QUORUM and ALL, and reads with the token of a write. */
export const versionedWrites: Workload = async (run) => {
  const rows = await run.collection('parts');
  const history: Event[] = [];
  const others = [run.client(), run.client()];
  const tokens: { readonly write: WriteEvent; readonly token: string }[] = [];
  const keyOf = (at: number): string => `versioned ${Math.floor(history.length / stepsPerKeys)}.${at}`;
  /**
   * Only one of the keys is ever deleted. It is never written at ONE, because such a write may lose to an earlier
   * delete.
   */
  const isDeleted = (key: string): boolean => key.endsWith('.0');

  async function write({ api, choice }: Client): Promise<boolean> {
    const key = keyOf(choice.below(3));
    const kind = isDeleted(key) && choice.chance(30) ? 'delete' : 'write';
    const level = isDeleted(key) ? 'quorum' : choice.of(['one', 'one', 'quorum', 'all'] as const);
    const unknown = {
      kind,
      key,
      level,
      began: performance.now(),
      ended: Infinity,
      outcome: 'unknown',
      version: null,
    } as const;
    const at = history.push(unknown) - 1;
    const options = { consistency: level, timeoutMs: 3000, retries: choice.below(2) };
    const answer = await (kind === 'delete'
      ? api.vectors.delete(rows, key, patient).catch(unlessMissing)
      : upsert(api, rows, { id: key, embedding: null }, options));
    const reported = answer && ({ outcome: 'ok', version: answer.version as Answered } as const);
    const event = (history[at] = { ...unknown, ended: performance.now(), ...reported });
    if (answer?.token != null) tokens.push({ write: event, token: answer.token });
    return true;
  }

  async function read({ api, choice }: Client, named?: (typeof tokens)[number]): Promise<boolean> {
    const key = named?.write.key ?? keyOf(choice.below(3));
    const began = performance.now();
    const level = named === undefined ? choice.of(['quorum', 'quorum', 'all'] as const) : 'one';
    const options = { consistency: level, token: named?.token, timeoutMs: 3000, retries: 0 } as const;
    const version = ((await api.vectors.get(rows, key, options).catch(unlessMissing))?.version ??
      null) as Shown | null;
    history.push({
      kind: 'read',
      key,
      level,
      began,
      ended: performance.now(),
      version,
      token: named?.write ?? null,
    });
    return true;
  }

  return {
    steps: {
      // The read follows the write at once, and often through another gateway.
      'reads with a token': async (client) =>
        (await write(client)) && tokens.length > 0 && read(others[tokens.length % 2]!, tokens.at(-1)),
      'reads of versions': (client) => read(client),
    },
    pauseMs: 1000,
    clients: 2,
    check: async () => {
      expect(problemsOf(history)).toEqual([]);
      const dots = tokens.flatMap(({ write: { key, version } }) =>
        isDeleted(key) ? [] : [[key, ...version!.text.split('.')]],
      );
      const stored = await run.cluster.everywhere<{ id: string }>(`select id from pgquorum.version_${rows}`);
      expect(stored.flat().map(({ id }) => id)).toEqual(expect.arrayContaining(dots.map(([key]) => key)));
      const sql = `select u from jsonb_array_elements($1) u join pgquorum.version_${rows} v on v.id = u ->> 0
        where coalesce((coalesce(v.seen, v.clock) ->> (u ->> 1))::bigint, 0) < (u ->> 2)::bigint`;
      expect((await run.cluster.everywhere(sql, [JSON.stringify(dots)])).flat()).toEqual([]);
    },
  };
};
