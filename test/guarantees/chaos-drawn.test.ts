/**
 * The part of the chaos run that draws its tables, writers and faults from the seed: docs/internals/chaos.md.
 *
 *   PGQUORUM_TEST_SEED=<seed>  repeats the choices, but not the timing; `<seed>:<configuration>` replaces the draw
 *   PGQUORUM_TEST_RUNS=<n>     plays this many seeds, and shrinks none
 *   PGQUORUM_TEST_LOG=kafka    changes travel through a broker
 */
import { test } from '@jest/globals';
import { configurationTimeoutMs, playSeed, seedsOf } from '../harness/swarm.ts';

test.each(seedsOf(1))('the promises hold in the configuration of seed %i', playSeed, configurationTimeoutMs);
