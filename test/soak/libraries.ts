/**
 * Libraries that change the schema while they run, and migration tools, installed unchanged from their packages. Their
 * commands run like those of applications.ts, but never under `pgquorum migrate`.
 */
import { mkdirSync, symlinkSync, writeFileSync } from 'node:fs';
import { dirname, join } from 'node:path';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { installed, pythonPrograms } from './applications.ts';
import { pgBin } from './regions.ts';

/** The first two steps also fill and index the tables. The last two search for the rows of earlier ones. */
export const steps = ['create', 'alter', 'drop'] as const;
type Step = (typeof steps)[number];

/** Installs a library. All nodes share the folder `project`. The result returns the command of the next step. */
type Library = (project: string) => Promise<(step: Step) => string>;

const day = '2027-01-01';
const pythonPackages = [
  'mem0ai==2.2.1',
  'vecs==0.4.5',
  'llama-index-vector-stores-postgres==0.9.0',
  'langgraph==1.3.6',
  'langgraph-checkpoint-postgres==3.3.1',
  'psycopg-binary',
];
/**
 * This version of Prisma can migrate with its WebAssembly engine, which is part of the package. The adapter is newer,
 * because that of version 6 cannot read the type `name`.
 */
const nodePackages = 'drizzle-kit@0.31.11 drizzle-orm@0.45.4 prisma@6.19.0 @prisma/adapter-pg@7.2.0 pg';

const psql = (sql: string): string => `${join(pgBin, 'psql')} -XAt --command "${sql}"`;

/** `tables` are those that the library has no function to drop. */
const inPython =
  (name: string, tables?: string): Library =>
  async () => {
    const bin = await pythonPrograms('libraries', day, pythonPackages.join(' '));
    return (step) => `${bin}/python ${join(projectRoot, 'test/soak/libraries.py')} ${name} ${step}
      ${step === 'drop' && tables !== undefined ? psql(`drop table ${tables}`) : ''}`;
  };

/** Returns a function that writes a file of the project. */
async function nodeProject(project: string): Promise<(file: string, text: string) => void> {
  const install = `npm install --prefix . --ignore-scripts --before ${day} ${nodePackages}`;
  mkdirSync(project);
  symlinkSync(join(await installed('migrators', install), 'node_modules'), join(project, 'node_modules'));
  return (file, text) => {
    mkdirSync(dirname(join(project, file)), { recursive: true });
    writeFileSync(join(project, file), text);
  };
}

/** Surrounds a migration of the table `doc` with the statements of an application. */
function withQueries(step: Step, migrate: string): string {
  const insert = (first: number) =>
    psql(
      `insert into doc (title, embedding) select n, array[n, 10, 1] from generate_series(${first}, ${first + 19}) n`,
    );
  const search = (number: number) =>
    `test "$(${psql(`select title from doc order by embedding <-> '[${number},10,1]' limit 1`)})" = ${number}`;
  const commands = {
    create: [migrate, insert(0)],
    alter: [search(7), migrate, insert(20)],
    drop: [search(7), search(27), migrate],
  };
  return commands[step].join('\n');
}

const drizzleSchemas = {
  create: `export const doc = pg.pgTable('doc', {
      id: pg.serial().primaryKey(), title: pg.text(), views: pg.integer(), draft: pg.boolean(),
      embedding: pg.vector({ dimensions: 3 }),
    });`,
  alter: `export const doc = pg.pgTable('doc', {
      id: pg.serial().primaryKey(), title: pg.text().notNull().unique(), views: pg.bigint({ mode: 'number' }),
      embedding: pg.vector({ dimensions: 3 }),
    }, (table) => [pg.index('doc_embedding').using('hnsw', table.embedding.op('vector_l2_ops'))]);
    export const note = pg.pgTable('note',
      { id: pg.uuid().primaryKey(), doc: pg.integer().references(() => doc.id) });`,
  drop: '',
};

const drizzle: Library = async (project) => {
  const write = await nodeProject(project);
  write(
    'drizzle.config.ts',
    `export default { dialect: 'postgresql', schema: 'schema.ts', dbCredentials: { url: process.env.DATABASE_URL } };`,
  );
  const kit = 'node_modules/.bin/drizzle-kit';
  return (step) => {
    write('schema.ts', `import * as pg from 'drizzle-orm/pg-core'; ${drizzleSchemas[step]}`);
    return withQueries(step, `cd ${project}; ${kit} generate; ${kit} migrate`);
  };
};

/** In the form and the order of `prisma migrate dev`. Prisma's users add an HNSW index by hand. */
const prismaMigrations = {
  create: `CREATE EXTENSION IF NOT EXISTS "vector";
    -- CreateTable
    CREATE TABLE "doc" ("id" SERIAL NOT NULL, "title" TEXT, "views" INTEGER, "draft" BOOLEAN, "embedding" vector(3),
      CONSTRAINT "doc_pkey" PRIMARY KEY ("id"));
    CREATE INDEX "doc_embedding_idx" ON "doc" USING hnsw ("embedding" vector_l2_ops);`,
  alter: `-- CreateEnum
    CREATE TYPE "State" AS ENUM ('DRAFT', 'PUBLISHED');
    -- AlterTable
    ALTER TABLE "doc" DROP COLUMN "draft", ADD COLUMN "state" "State" NOT NULL DEFAULT 'DRAFT',
      ADD COLUMN "createdAt" TIMESTAMP(3) NOT NULL DEFAULT CURRENT_TIMESTAMP,
      ALTER COLUMN "title" SET NOT NULL, ALTER COLUMN "views" SET DATA TYPE BIGINT;
    -- CreateTable
    CREATE TABLE "Note" ("id" TEXT NOT NULL, "docId" INTEGER NOT NULL, CONSTRAINT "Note_pkey" PRIMARY KEY ("id"));
    -- CreateIndex
    CREATE UNIQUE INDEX "doc_title_key" ON "doc"("title");
    -- AddForeignKey
    ALTER TABLE "Note" ADD CONSTRAINT "Note_docId_fkey" FOREIGN KEY ("docId") REFERENCES "doc"("id")
      ON DELETE RESTRICT ON UPDATE CASCADE;`,
  drop: `-- DropForeignKey
    ALTER TABLE "Note" DROP CONSTRAINT "Note_docId_fkey";
    -- DropTable
    DROP TABLE "Note";
    -- DropTable
    DROP TABLE "doc";
    -- DropEnum
    DROP TYPE "State";`,
};

const prisma: Library = async (project) => {
  const write = await nodeProject(project);
  write('prisma/schema.prisma', 'datasource db {\nprovider = "postgresql"\nurl = env("DATABASE_URL")\n}');
  write('prisma/migrations/migration_lock.toml', 'provider = "postgresql"');
  write(
    'prisma.config.ts',
    `import { PrismaPg } from '@prisma/adapter-pg';
    import { defineConfig } from 'prisma/config';
    export default defineConfig({
      experimental: { adapter: true },
      engine: 'js',
      adapter: async () => new PrismaPg({ connectionString: process.env.DATABASE_URL }),
    });`,
  );
  let number = 100;
  return (step) => {
    write(`prisma/migrations/${(number += 1)}_${step}/migration.sql`, prismaMigrations[step]);
    return withQueries(step, `cd ${project}; CHECKPOINT_DISABLE=1 node_modules/.bin/prisma migrate deploy`);
  };
};

/** The adapter sends each statement by itself. Prisma's native engine sends a whole file, which is one transaction. */
const prismaFiles: Library = () =>
  Promise.resolve((step) => withQueries(step, psql(prismaMigrations[step].replaceAll('"', '\\"'))));

export const libraries = {
  mem0: inPython('mem0'),
  vecs: inPython('vecs'),
  LlamaIndex: inPython('llamaindex', 'data_docs'),
  LangGraph: inPython(
    'langgraph',
    `checkpoints, checkpoint_blobs, checkpoint_writes, checkpoint_migrations,
      store, store_vectors, store_migrations, vector_migrations`,
  ),
  Drizzle: drizzle,
  Prisma: prisma,
  'psql with the files of Prisma': prismaFiles,
};
