/**
 * private-parts.ts relies on internals of these files. If this test fails after an upgrade of the library, check
 * private-parts.ts against the changes of the file. Then run `npm test grpc`, and enter the new digest.
 */
import { expect, test } from '@jest/globals';
import { packageDigest } from '#testing/package-digest.ts';

test.each([
  ['@grpc/grpc-js/build/src/server.js', '98ec45ccd8b936ad'],
  ['@grpc/grpc-js/build/src/server-interceptors.js', '6336d47661b7fcb6'],
  ['@grpc/grpc-js/build/src/stream-decoder.js', 'b11c00ec37606d60'],
])('%s is the file for which our code was written', (file, digest) => {
  expect(packageDigest(file)).toBe(digest);
});
