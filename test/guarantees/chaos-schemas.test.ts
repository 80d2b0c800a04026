/** A configuration of the chaos run (docs/internals/chaos.md). The seed that CI always plays changes no schema. */
import { test } from '@jest/globals';
import { parseConfiguration } from '../harness/draw.ts';
import { configurationTimeoutMs, playConfiguration } from '../harness/swarm.ts';

test(
  'the promises hold while all nodes change the schema, and a replicator and a server are killed',
  () => playConfiguration(1, parseConfiguration('attached/sql,port/server killed/schema changes')),
  configurationTimeoutMs,
);
