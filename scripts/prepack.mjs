#!/usr/bin/env node
/** Runs before `npm pack`: installs and builds what is missing. `files` in package.json says what is packed. */
import { installIfMissing, requireNode, runHere } from './prepare.mjs';

requireNode();
// npm passes its options on, and those of `npm pack --dry-run` are not meant for the installation.
delete process.env.npm_config_dry_run;
await installIfMissing();
process.exitCode = await runHere(process.execPath, ['scripts/dev.mjs', 'build'], { stdio: ['ignore', 2, 2] });
