/** A project of Drizzle, whose migrations drizzle-kit generates from two versions of its schema. */
import { createHash } from 'node:crypto';
import { existsSync, mkdirSync, mkdtempSync, readdirSync, rmSync, symlinkSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { machineCacheDir } from '#local-cluster/find-postgres.ts';
import { waitForLock } from '#local-cluster/lock.ts';
import { run } from '#local-cluster/process.ts';

const packages = ['drizzle-orm@0.45.4', 'drizzle-kit@0.31.11', 'pg@8.23.1'];
const timeoutMs = 300_000;

async function succeed(file: string, args: readonly string[], cwd: string): Promise<void> {
  const { code, stdout, stderr } = await run(file, args, { cwd, timeoutMs });
  if (code !== 0) throw new Error(`${file} ${args.join(' ')}: ${stdout}${stderr}`);
}

/** Returns the folder node_modules. The packages are installed on first use. */
async function installed(): Promise<string> {
  const hash = createHash('sha256').update(packages.join('\n')).digest('hex').slice(0, 8);
  const folder = join(machineCacheDir(), `drizzle-${hash}`);
  mkdirSync(folder, { recursive: true });
  const lock = await waitForLock(`${folder}.lock`, timeoutMs);
  try {
    if (!existsSync(join(folder, 'complete'))) {
      await succeed(
        'npm',
        ['install', '--prefix', folder, '--ignore-scripts', '--no-audit', ...packages],
        folder,
      );
      writeFileSync(join(folder, 'complete'), '');
    }
    return join(folder, 'node_modules');
  } finally {
    lock.release();
  }
}

const schema = (isLater: boolean): string => `import * as d from 'drizzle-orm/pg-core';
export const state = d.pgEnum('state', ['new'${isLater ? `, 'sold'` : ''}]);
export const maker = d.pgTable('maker', { id: d.serial().primaryKey(), name: d.text().notNull().unique() });
export const article = d.pgTable('article', {
  id: d.integer().primaryKey().generatedAlwaysAsIdentity(),
  maker: d.integer().references(() => maker.id, { onDelete: 'cascade' }),
  state: state().default('new'),
  embedding: d.vector({ dimensions: 3 }),
  ${
    isLater
      ? `price: d.bigint({ mode: 'number' }).notNull(), nonce: d.uuid().defaultRandom().unique()`
      : 'price: d.integer()'
  },
}, (t) => [d.index('article_near').using('hnsw', t.embedding.op('vector_cosine_ops'))]);`;

const config = `export default { dialect: 'postgresql', schema: './schema.ts', out: './migrations',
  dbCredentials: { url: process.env.DATABASE_URL } };`;

export class DrizzleProject implements Disposable {
  readonly folder = mkdtempSync(join(tmpdir(), 'pgquorum-drizzle-'));
  readonly #kit = join(this.folder, 'node_modules/drizzle-kit/bin.cjs');
  /** The command `drizzle-kit migrate`. It must run in `folder`. */
  readonly migrate = [process.execPath, this.#kit, 'migrate'];

  async writeFirst(): Promise<void> {
    symlinkSync(await installed(), join(this.folder, 'node_modules'));
    writeFileSync(join(this.folder, 'drizzle.config.ts'), config);
    writeFileSync(join(this.folder, 'schema.ts'), schema(false));
    await this.#generate();
  }

  /** Adds a data migration that multiplies the prices, and a migration to the second version of the schema. */
  async writeLater(): Promise<void> {
    await this.#generate('--custom', '--name', 'cents');
    const file = readdirSync(join(this.folder, 'migrations')).find((name) => name.endsWith('cents.sql'))!;
    writeFileSync(join(this.folder, 'migrations', file), 'update article set price = price * 100;');
    writeFileSync(join(this.folder, 'schema.ts'), schema(true));
    await this.#generate();
  }

  /** Runs `drizzle-kit push` for these declarations in the schema `pushed`, and returns what it prints. */
  async push(url: string, declarations: string): Promise<string> {
    const modules = join(this.folder, 'node_modules');
    if (!existsSync(modules)) symlinkSync(await installed(), modules);
    writeFileSync(
      join(this.folder, 'pushed.ts'),
      `import * as d from 'drizzle-orm/pg-core'; export const pushed = d.pgSchema('pushed'); ${declarations}`,
    );
    const settings = {
      dialect: 'postgresql',
      schema: './pushed.ts',
      schemaFilter: ['pushed'],
      dbCredentials: { url },
    };
    writeFileSync(join(this.folder, 'drizzle.config.ts'), `export default ${JSON.stringify(settings)};`);
    const { stdout, stderr } = await run(process.execPath, [this.#kit, 'push'], {
      cwd: this.folder,
      timeoutMs,
    });
    return stdout + stderr;
  }

  #generate(...words: string[]): Promise<void> {
    return succeed(process.execPath, [this.#kit, 'generate', ...words], this.folder);
  }

  [Symbol.dispose](): void {
    rmSync(this.folder, { recursive: true, force: true });
  }
}
