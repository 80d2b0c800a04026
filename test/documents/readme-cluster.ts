/**
 * Nodes with a replicator and a gateway. The examples of the documents run against them exactly as a reader copies
 * them.
 */
import { execFile } from 'node:child_process';
import { mkdirSync, readFileSync, writeFileSync } from 'node:fs';
import { join } from 'node:path';
import { promisify } from 'node:util';
import { shellWord } from '#core/platform/errors/actions.ts';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { machineCacheDir } from '#local-cluster/find-postgres.ts';
import { wheelBinDir } from '#local-cluster/wheel.ts';
import { program } from '../cli/run.ts';
import { startCluster, type ClusterOptions } from '../harness/cluster.ts';
import type { TestGateway } from '../support/gateway-fixture.ts';
import { manual } from './manual.ts';

const page = (path: string): string => readFileSync(join(projectRoot, path), 'utf8');
export const firstSteps = page('docs/start/first-steps.md');
export const pythonGuide = manual('docs/guides/clients.md#python');

const run = promisify(execFile);
/** Uses the psql of this machine, or else the one that comes with the embedded nodes. */
const env = { ...process.env, PATH: `${process.env['PATH']}:${wheelBinDir(machineCacheDir(), 18)}` };
export const psqlAvailable = (): Promise<boolean> =>
  run('psql', ['--version'], { env }).then(
    () => true,
    () => false,
  );

export interface ReadmeCluster extends AsyncDisposable {
  readonly url: string;
  readonly grpcAddress: string;
  /** Starts another gateway for the same nodes. */
  addGateway(): Promise<TestGateway>;
  /** Returns the command of the first steps that contains `part`, with its continuation lines. */
  command(part: string): string;
  /**
   * Runs commands as in the folder of `npm start`, which has the file with the addresses of the nodes. Returns their
   * output.
   */
  shell(...commands: string[]): Promise<string>;
  /** Returns the first example in this language that contains `part`. */
  block(language: string, text: string, part?: string): string;
}

export async function readmeCluster(options: ClusterOptions = { count: 2 }): Promise<ReadmeCluster> {
  const cluster = await startCluster(options);
  const { folder, gateway } = cluster;
  const nodes = cluster.addresses();
  mkdirSync(join(folder, '.pgquorum'));
  writeFileSync(join(folder, '.pgquorum/cluster.json'), JSON.stringify({ nodes }));
  const grpcAddress = `127.0.0.1:${gateway.gateway.grpcPort}`;
  const here = (text: string): string =>
    text
      .replaceAll('npx pgquorum', `PGQUORUM_URL=http://localhost:8080 ${program.map(shellWord).join(' ')}`)
      .replaceAll('localhost:8080', `127.0.0.1:${gateway.gateway.httpPort}`)
      .replaceAll('localhost:50051', grpcAddress);
  return {
    url: `http://127.0.0.1:${gateway.gateway.httpPort}`,
    grpcAddress,
    addGateway: () => cluster.startGateway(),
    command: (part) => here(commandIn(firstSteps, part)),
    shell: async (...commands) =>
      (await run('bash', ['-c', commands.join('\n')], { cwd: folder, env })).stdout,
    block: (language, text, part = '') =>
      here(blocksIn(text, language).find((block) => block.includes(part))!),
    [Symbol.asyncDispose]: () => cluster[Symbol.asyncDispose](),
  };
}

export const blocksIn = (text: string, language: string): string[] =>
  [...text.matchAll(new RegExp(`\`\`\`${language}\\n([\\s\\S]*?)\`\`\``, 'g'))].map(([, code]) => code!);

function commandIn(text: string, part: string): string {
  const lines = text.split('\n');
  let at = lines.findIndex((line) => line.startsWith('$ ') && line.includes(part));
  if (at < 0) throw new Error(`no command has ${part}`);
  let found = lines[at]!.slice(2);
  while (found.endsWith('\\')) found = `${found.slice(0, -1)}${lines[++at]!.trim()}`;
  return found;
}
