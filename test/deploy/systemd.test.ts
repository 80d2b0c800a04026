import { describe, expect, test } from '@jest/globals';
import { run } from '#local-cluster/process.ts';
import { available, deployPath } from './tools.ts';

const units = ['pgquorum-gateway.service', 'pgquorum-replicator@.service'];

(available('systemd') ? describe : describe.skip)('systemd-analyze', () => {
  test.each(units)('has no complaint about %s', async (unit) => {
    const { code, stdout, stderr } = await run('systemd-analyze', ['verify', deployPath(`systemd/${unit}`)]);
    // An unknown key is only a warning. Warnings about other units of this machine do not count.
    const complaints = `${stdout}${stderr}`.split('\n').filter((line) => line.includes('pgquorum'));
    expect({ code, complaints }).toEqual({ code: 0, complaints: [] });
  });

  test.each(units)('rates the exposure of %s at 2 of 10, or less', async (unit) => {
    const options = ['--offline=true', '--threshold=20'];
    const rated = await run('systemd-analyze', ['security', ...options, deployPath(`systemd/${unit}`)]);
    expect(rated).toMatchObject({ code: 0, stdout: expect.stringContaining('Overall exposure level') });
  });
});
