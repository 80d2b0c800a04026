/**
 * The number of random histories of a property test. The daily run takes a fifth of them, `test:rest` takes all, and so
 * does a run of named files.
 */
export const histories = (all: number): number =>
  process.env['PGQUORUM_TEST_BRIEF'] === '1' ? Math.ceil(all / 5) : all;
