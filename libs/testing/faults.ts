/**
 * Jest runs this file before each test file. If fault injection was requested for the whole run, this also enables it
 * for the product code that runs inside the test process.
 */
import { armFaults } from '#core/platform/faults/arm.ts';

armFaults(process.env);
