/** One configuration for all tests; scripts/test.mjs selects them by their paths. */
export default {
  testEnvironment: './scripts/jest/environment.mjs',
  runtime: './scripts/jest/runtime.mjs',
  injectGlobals: false,
  extensionsToTreatAsEsm: ['.ts'],
  transform: {
    '^.+\\.ts$': [
      '@swc/jest',
      {
        jsc: {
          target: 'es2023',
          parser: { syntax: 'typescript', decorators: true },
          transform: { legacyDecorator: true, decoratorMetadata: false },
        },
        module: { type: 'es6' },
        sourceMaps: 'inline',
      },
    ],
  },
  globalSetup: './scripts/jest/setup.mjs',
  setupFiles: ['<rootDir>/libs/testing/faults.ts'],
  // Tests wait for conditions, which come late on a slow machine (libs/testing/wait.ts). This ends only what
  // would never end.
  testTimeout: process.env.PGQUORUM_TEST_SIZE === 'long' ? 4 * 3_600_000 : 1_200_000,
  // What a file has loaded is never quite let go of, and a worker with gigabytes of it spends its time collecting: the
  // servers in it then answer late.
  workerIdleMemoryLimit: '900MB',
  // Node needs more than Jest's half second to free that much memory on a busy machine. A leaked handle still shows.
  workerGracefulExitTimeout: 5000,
  // Gateways and replicators that tests start as processes of their own are not measured.
  coveragePathIgnorePatterns: ['/node_modules/', '<rootDir>/(test|bench|libs/testing)/', '\\.testing\\.ts$'],
  coverageReporters: ['text-summary', 'html', 'lcovonly'],
  testPathIgnorePatterns: ['/node_modules/', '/dist/'],
  // A cluster's data folder is large, and has files that end in .snap.
  modulePathIgnorePatterns: [
    '<rootDir>/dist/',
    '<rootDir>/.pgquorum/',
    '<rootDir>/.cache/',
    '<rootDir>/clients/',
    '<rootDir>/scripts/site/',
  ],
};
