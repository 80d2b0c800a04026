/**
 * Returns how many random histories a property test runs. The daily run uses a fifth of `all`. `test:rest` and a run of
 * named files use all of them.
 */
export const histories = (all: number): number =>
  process.env['PGQUORUM_TEST_BRIEF'] === '1' ? Math.ceil(all / 5) : all;
