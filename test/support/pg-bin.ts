/** The folder with the pg_dump of the tests. That of the machine may be older than the servers. */
import { testInstallation } from '#testing/template.pg.ts';

export const pgBin = (await testInstallation(18)).folder;
