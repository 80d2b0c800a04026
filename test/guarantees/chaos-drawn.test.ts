/**
 * The part of the chaos run that draws its tables, writers and faults from the seed: docs/internals/chaos.md.
 *
 *   PGQUORUM_TEST_SEED=<seed>  repeats the choices, but not the timing; `<seed>:<configuration>` replaces the draw
 *   PGQUORUM_TEST_RUNS=<n>     plays this many new seeds, and shrinks none
 *   PGQUORUM_TEST_LOG=kafka    changes travel through a broker
 */
import { test } from '@jest/globals';
import { askedRuns, seedOr } from '#testing/variables.ts';
import { usualSeed } from '../harness/draw.ts';
import { configurationTimeoutMs, playSeed, seedsOf } from '../harness/swarm.ts';

const seeds = seedsOf(1, askedRuns === undefined ? seedOr(usualSeed) : undefined);

test.each(seeds)('the promises hold in the configuration of seed %i', playSeed, configurationTimeoutMs);
