/**
 * The Python package, as users get it. The wheel is installed with nothing but its dependencies, and runs the first
 * examples of the documents. The source package is installed beside the extras, and runs clients/python/tests.
 */
import { cpSync, mkdirSync, mkdtempSync, readdirSync, readFileSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { dirname, join } from 'node:path';
import { setTimeout as delay } from 'node:timers/promises';
import { afterAll, beforeAll, describe, expect, test } from '@jest/globals';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { run } from '#local-cluster/process.ts';
import { EmbeddingEndpoint } from '#testing/embedding-endpoint.ts';
import { pythonWith } from '#testing/python-packages.ts';
import { print } from '../documents/examples.ts';
import {
  blocksIn,
  firstSteps,
  pythonGuide,
  readmeCluster,
  type ReadmeCluster,
} from '../documents/readme-cluster.ts';
import type { TestGateway } from '../support/gateway-fixture.ts';

const source = join(projectRoot, 'clients/python');
const requirements = join(source, 'tests/requirements.txt');
const tools = await pythonWith('package', readFileSync(requirements, 'utf8').split('\n').filter(Boolean));
if (tools.kind === 'unavailable') process.stderr.write(`skipped: the Python package (${tools.reason})\n`);
const describeWithPython = tools.kind === 'available' ? describe : describe.skip;

describeWithPython('the Python package', () => {
  const toolsPython = tools.kind === 'available' ? tools.python : '';
  const cache = join(dirname(toolsPython), '../cache');
  let folder: string;
  let cluster: ReadmeCluster;
  let second: TestGateway;
  let endpoint: EmbeddingEndpoint;

  /**
   * Runs Python and returns its output. With `isBare`, only the wheel and its dependencies are installed. Otherwise the
   * tools, the extras and the source package are.
   */
  async function python(args: readonly string[], { isBare = false } = {}): Promise<string> {
    const env = {
      ...process.env,
      PYTHONPATH: isBare ? '' : join(folder, 'installed'),
      PYTHONPYCACHEPREFIX: isBare ? '' : cache,
      PGQUORUM_URL: cluster.url,
      GATEWAY_URLS: `${cluster.url},http://127.0.0.1:${second.gateway.httpPort}`,
    };
    const program = isBare ? join(folder, 'bare/bin/python') : toolsPython;
    const { code, stdout, stderr } = await run(program, args, { cwd: folder, env, timeoutMs: 900_000 });
    if (code !== 0) throw new Error(`${stdout.slice(-20_000)}\n${stderr.slice(-4000)}`);
    return stdout.trim();
  }

  beforeAll(async () => {
    folder = mkdtempSync(join(tmpdir(), 'pgquorum-python-'));
    endpoint = await EmbeddingEndpoint.start();
    // test_documents.py needs a model that takes a third of its timeout.
    endpoint.before = ({ input }) => (input.some((text) => text.endsWith('Slow.')) ? delay(5000) : undefined);
    // Leases need three nodes. At `all`, a test can read its writes on any of them.
    cluster = await readmeCluster({
      count: 3,
      env: { PGQUORUM_CONSISTENCY_LEVEL: 'all', ...endpoint.env() },
    });
    second = await cluster.addGateway();
    const { version } = JSON.parse(readFileSync(join(projectRoot, 'package.json'), 'utf8')) as {
      version: string;
    };
    // This builds the wheel from the source package.
    await python(['-m', 'build', '--no-isolation', '--outdir', '.', source]);
    const install = ['install', '--quiet', '--disable-pip-version-check', '--no-compile'];
    const alone = ['--no-deps', '--no-build-isolation', '--target', 'installed'];
    await python(['-m', 'pip', ...install, ...alone, `pgquorum-${version}.tar.gz`]);
    await python(['-m', 'venv', '--without-pip', 'bare']);
    const wheel = [
      '--constraint',
      requirements,
      '--ignore-installed',
      `pgquorum-${version}-py3-none-any.whl`,
    ];
    await python(['-m', 'pip', '--python', 'bare', ...install, ...wheel]);
  });
  afterAll(async () => {
    await cluster?.[Symbol.asyncDispose]();
    await endpoint?.[Symbol.asyncDispose]();
    rmSync(folder, { recursive: true, force: true });
  });

  /** Runs an example. Its comments that start at the beginning of a line are the expected output. */
  async function expectItsOutput(code: string, options?: { isBare: boolean }): Promise<void> {
    const expected = [...code.matchAll(/^# (.*)$/gm)].map(([, line]) => line);
    expect((await python(['-c', code], options)).split('\n')).toEqual(expected);
  }

  const examples = blocksIn(pythonGuide, 'python').filter((code) => !code.includes('import grpc'));
  const wholeGuide = (): string =>
    examples.map((code) => cluster.block('python', pythonGuide, code)).join('\n');

  test('needs at most ten lines from pip install to a search', async () => {
    const code = cluster.block('python', pythonGuide);
    expect(code).toContain('.search(');
    expect(1 + code.split('\n').filter((line) => /^[^#]/.test(line)).length).toBeLessThanOrEqual(10);
    await expectItsOutput(code, { isBare: true });
  });

  test('finds what TypeScript wrote in the first steps', async () => {
    await cluster.shell(cluster.command('collections create docs'));
    await print(cluster.block('ts', firstSteps));
    await expectItsOutput(cluster.block('python', firstSteps), { isBare: true });
  });

  test('does not hide the modules that protoc generates', async () => {
    mkdirSync(join(folder, 'generated/pgquorum/v1'), { recursive: true });
    writeFileSync(join(folder, 'generated/pgquorum/v1/change_pb2.py'), 'print("found")');
    const code = 'import sys; sys.path.insert(0, "generated"); from pgquorum.v1 import change_pb2';
    expect(await python(['-c', code], { isBare: true })).toBe('found');
  });

  test('does what the other examples of its guide say', async () => {
    await expectItsOutput(wholeGuide());
  });

  test('passes mypy --strict, and so do the examples, but a wrong call does not', async () => {
    writeFileSync(join(folder, 'guide.py'), wholeGuide());
    // With --strict, an unneeded `type: ignore` is an error. So mypy passes only if it finds both mistakes.
    const wrong = [
      'import pgquorum',
      'pgquorum.Client().vectors.search("docs", k="3")  # type: ignore[arg-type]',
      'pgquorum.Client().collections.get("docs")["nmae"]  # type: ignore[typeddict-item]',
    ];
    writeFileSync(join(folder, 'wrong.py'), wrong.join('\n'));
    const mypy = ['-m', 'mypy', '--strict', '--cache-dir', join(cache, 'mypy')];
    // The first run uses the installed package, so it also checks that the package has its py.typed file.
    await python([...mypy, 'guide.py', 'wrong.py']);
    await python([...mypy, join(source, 'src/pgquorum'), join(source, 'examples')]);
  });

  test('answers questions about real texts with a real model, and follows changes of the texts', async () => {
    const texts = join(folder, 'texts');
    cpSync(join(projectRoot, 'docs/concepts'), texts, { recursive: true });
    const ask = async (...questions: string[]): Promise<string[]> => {
      const printed = await python([join(source, 'examples/answer_questions.py'), texts, ...questions]);
      return printed.split('\n\n').map((answer) => answer.replace(/^.*/, '').replaceAll(/\s+/g, ' '));
    };
    const answers = await ask(
      'When do two writes conflict?',
      'How do I read my own writes?',
      'How many shards does a collection have by default?',
    );
    expect(answers).toEqual(
      [/had received the other/, /token/, /\b64\b/].map((word) => expect.stringMatching(word)),
    );

    rmSync(join(texts, 'consistency.md'));
    writeFileSync(
      join(texts, 'office.md'),
      'The canteen on the ground floor serves lunch and dinner to all employees.',
    );
    // No word of the first question is in its answer, so only the model can find it.
    const later = await ask('Where do hungry staff eat?', 'How do I read my own writes?');
    expect(later).toEqual([
      expect.stringContaining('canteen'),
      expect.not.stringContaining('consistency.md'),
    ]);
  });

  test.each(readdirSync(join(source, 'tests')).filter((file) => file.startsWith('test_')))(
    'passes %s',
    async (file) => {
      const plugins = ['--disable-plugin-autoload', '-p', 'asyncio', '-p', 'no:cacheprovider'];
      const printed = await python([
        '-m',
        'pytest',
        ...plugins,
        '-q',
        '--tb=short',
        '--color=no',
        join(source, 'tests', file),
      ]);
      expect(printed).toMatch(/^\d+ passed(, \d+ warnings?)? in /m);
    },
  );
});
