/** Asks questions about Python's library, with real texts and real embeddings. */
import { describe, expect, test } from '@jest/globals';
import { embeddingDimension, realEmbeddings } from '#testing/real-embeddings.ts';
import { PgquorumClient, type SearchRequest } from '../../../libs/client/index.ts';
import { freshGateway } from '../../harness/cluster.ts';

/** Each question, and the modules that answer it. */
const questions: readonly (readonly [string, RegExp])[] = [
  ['how can my program find out which command line options the user gave', /^(argparse|optparse|getopt)/],
  ['why does my zip archive refuse to open after I appended a member', /^zip/],
  ['I want to sleep until a future is done without blocking the event loop', /^asyncio/],
  ['where do log records go if nobody has configured a handler', /^logging/],
  ['what is the safest way to make a temporary directory that cleans itself up', /^tempfile/],
  ['my SMTP server wants me to log in before it accepts mail', /^smtp/],
  ['how do I replace a function with a mock while my test runs', /^unittest/],
  ['which rounding does Decimal use when the precision is too small', /decimal/],
  ['can two threads wait for the same lock with a timeout', /^(threading|asyncio|multiprocessing)/],
  ['how is a cookie from the server stored and sent back later', /^http\.cookie/],
  ['what happens to a pickle when its class was renamed', /^pickle/],
  ['show the differences between two lists of lines like diff does', /^difflib/],
  ['is this IPv6 address inside my private network', /^ipaddress/],
  ['how do I draw a circle and then fill it with a color', /^(turtle|tkinter)/],
  ['my INI file has a section with duplicate options', /^configparser/],
  ['stop the debugger at a breakpoint only when some condition holds', /^(pdb|bdb|idlelib)/],
  ['how to get the median and the variance of noisy samples', /^statistics/],
  ['a MIME attachment arrives with a wrongly encoded header', /^email/],
  ['download a file from an FTP server in binary mode', /^(ftplib|urllib)/],
  ['which parameters does this callable take, and what are their defaults', /^inspect/],
];

const real = await realEmbeddings();
if (real.kind === 'unavailable')
  process.stderr.write(`skipped: questions about real texts (${real.reason})\n`);

(real.kind === 'available' ? describe : describe.skip)('whole questions', () => {
  test('are answered by their words, where hardly a text has all of them', async () => {
    if (real.kind === 'unavailable') throw new Error(real.reason);
    await using gateway = await freshGateway({ count: 1 });
    const client = new PgquorumClient({
      url: `http://127.0.0.1:${gateway.gateway.httpPort}`,
      deadlineMs: 120_000,
    });
    await client.collections.put('library', {
      dimension: embeddingDimension,
      index: { type: 'none' },
      textSearch: { field: 'text', language: 'english' },
    });
    const rows = (await real.rows(3000)).map(({ id, embedding, ...metadata }) => ({
      id,
      embedding,
      metadata,
    }));
    await client.vectors.upsert('library', rows);
    const embeddings = await real.embed(questions.map(([text]) => text));

    /** How many questions have a text of the right module among their best three. */
    async function answered(ask: (text: string, embedding: number[]) => SearchRequest): Promise<number> {
      let count = 0;
      for (const [at, [text, right]] of questions.entries()) {
        const { matches } = await client.vectors.search('library', { ...ask(text, embeddings[at]!), k: 3 });
        if (matches.some(({ metadata }) => right.test((metadata as { module: string }).module))) count += 1;
      }
      return count;
    }
    const counts = {
      allWords: await answered((text) => ({ text, textMatch: 'all' })),
      anyWord: await answered((text) => ({ text })),
      vector: await answered((_text, embedding) => ({ embedding })),
      both: await answered((text, embedding) => ({ text, embedding })),
    };
    process.stderr.write(`answered of ${questions.length} questions: ${JSON.stringify(counts)}\n`);
    // The texts differ a little between versions of Python.
    expect(counts.allWords).toBeLessThan(5);
    expect(counts.anyWord).toBeGreaterThanOrEqual(13);
    expect(counts.both).toBeGreaterThanOrEqual(16);
  });
});
