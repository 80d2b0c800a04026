/**
 * The code in this folder relies on internals of these files. If this test fails after an upgrade of the driver, check
 * that code against the changes of the file. Then run `npm test postgres/ capture/` and bench/driver.bench.ts, and
 * enter the new digest.
 */
import { expect, test } from '@jest/globals';
import { packageDigest } from '#testing/package-digest.ts';

test.each([
  ['pg/lib/client.js', 'ad6aa93c26b0bf26'],
  ['pg/lib/connection.js', 'f93e914bf408657f'],
  ['pg/lib/crypto/sasl.js', '99f1a2607fe2a29f'],
  ['pg/lib/query.js', 'ecf885185f0ad8b8'],
  ['pg/lib/result.js', '6d7193da53f85576'],
  ['pg-logical-replication/dist/logical-replication-service.js', '84f78b2f84646c28'],
  ['pg-pool/index.js', '6f304776edaabde2'],
  ['pg-protocol/dist/messages.js', 'dfd22ad639f3030b'],
  ['pg-protocol/dist/parser.js', '6f841aabda7240df'],
])('%s is the file for which our code was written', (file, digest) => {
  expect(packageDigest(file)).toBe(digest);
});
