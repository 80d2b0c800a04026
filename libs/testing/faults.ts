/**
 * Jest runs this before each test file. If faults were requested for the whole run, they also apply to what a test runs
 * in its own process.
 */
import { armFaults } from '#core/platform/faults/arm.ts';

armFaults(process.env);
