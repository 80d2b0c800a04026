/**
 * Runs the live page in a simulated browser with a real gateway. All fields of `/v1/overview` that the page reads must
 * exist.
 */
import { Browser, type Element } from 'happy-dom';
import { expect, test } from '@jest/globals';
import { foundTestCluster } from '#testing/cluster.pg.ts';
import { eventually } from '#testing/wait.ts';
import { startGateway } from '../support/gateway-fixture.ts';

test('the page shows nodes, edges, writes and conflicts, and asks nobody but its gateway', async () => {
  await using cluster = await foundTestCluster({ count: 2, collections: ['docs'] });
  for (const place of [0, 1])
    await cluster.query(place, `insert into docs values ('both', '[1,2,3]', '{"by": ${place}}')`);
  cluster.replicate();
  await using gateway = await startGateway({ nodes: cluster.servers, cluster: cluster.cluster });
  const vectors = '/v1/collections/docs/vectors';
  const first = [1, 2, 3].map((n) => ({ id: `k${n}`, embedding: [1, 2, n] }));
  await gateway.send('POST', vectors, { body: { vectors: first } });
  await cluster.caughtUp();

  const origin = `http://127.0.0.1:${gateway.gateway.httpPort}`;
  const asked = new Set<string>();
  const note = ({ request }: { readonly request: { readonly url: string } }): void =>
    void asked.add(new URL(request.url).origin);
  const interceptor = {
    beforeAsyncRequest: (sent: Parameters<typeof note>[0]) => Promise.resolve(note(sent)),
    beforeSyncRequest: note,
  };
  const browser = new Browser({
    settings: {
      enableJavaScriptEvaluation: true,
      suppressInsecureJavaScriptEnvironmentWarning: true, // the script is our own
      fetch: { interceptor },
    },
  });
  try {
    const page = browser.newPage();
    await page.goto(`${origin}/`);
    const { document } = page.mainFrame;
    const cards = (id: string) =>
      [...document.querySelectorAll(`#${id} > *`)].map(({ textContent }) => textContent);
    await eventually('it shows something', () => cards('nodes').length > 0);
    await gateway.send('POST', vectors, { body: { vectors: [{ id: 'k4', embedding: [1, 2, 4] }] } });
    const isDrawn = (line: Element) =>
      line
        .getAttribute('points')!
        .split(' ')
        .some((point) => !point.endsWith(',19'));
    await eventually('it has drawn the rate of new writes', () =>
      isDrawn(document.querySelector('#writes polyline')!),
    );
    expect(cards('writes')).toEqual([expect.stringMatching(/^[\d.]+\/s4 since its start$/)]);
    // On a busy machine, the status may be worse than healthy.
    expect(document.querySelector('#health')!.textContent).toMatch(/^[a-z]+, \d of 2 nodes$/);
    const node = (name: string) =>
      expect.stringMatching(
        `^${name}[a-z]+zone z\\d, heartbeat \\d+ m?s ago8 shards, primary of \\d, 1 open conflicts$`,
      );
    expect(cards('nodes')).toEqual([node('n1'), node('n2')]);
    const edge = (name: string) => expect.stringMatching(`^${name}[a-z]+\\d+ m?s[\\d.]+ (B|KiB|MiB) behind$`);
    expect(cards('edges').sort()).toEqual([edge('n1 → n2'), edge('n2 → n1')]);
    expect(cards('conflicts')).toEqual([
      expect.stringMatching(/^docs \/ bothinsert-insert, \d+ m?s ago, \S+$/),
    ]);
    await cluster.query(
      1,
      `insert into pgquorum.migration (number, name, checksum) values (999, 'later', '')`,
    );
    const problem = /^node n2: the database has migration 999.*Began .* ago\. Why: a newer .*Next: upgrade/;
    await eventually('it explains a problem', () => cards('problems').some((text) => problem.test(text)));
    expect(document.querySelector('#live')!.textContent).not.toMatch(/undefined|NaN|Invalid/);
    expect([...asked]).toEqual([origin]);
    expect(document.querySelectorAll('[src], [href]')).toHaveLength(0);
  } finally {
    await browser.close();
  }
});
