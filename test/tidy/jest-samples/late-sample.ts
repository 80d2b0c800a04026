/** The deadline of this file has passed, so Jest must not load it. */
import { test } from '@jest/globals';

test('chosen: starts too late', () => {});
