/** Patterns that must not be used. Each has an alternative, and the files in which it is still allowed. */
import { matchingLines, type ProjectFile } from './tree.ts';
import type { Rule } from './rules.ts';

interface Banned {
  readonly what: string;
  readonly pattern: RegExp;
  readonly instead: string;
  /** The files in which the pattern is banned. */
  readonly where: RegExp;
  readonly except?: RegExp;
  readonly broken: ProjectFile;
}

const product = /^(libs|apps)\/.*(?<!\.test)\.tsx?$/;
/** The product, without the console and the packages that run in the programs of users. */
const server = /^(libs\/(core|features|host|local-cluster)|apps\/(?!console)).*(?<!\.test|\.testing)\.ts$/;
const productWithSql = /^(libs|apps)\/.*(?<!\.test)\.(tsx?|sql)$/;
const anyScript = /\.(tsx?|mjs)$/;
const inProduct = (text: string): ProjectFile => ({ path: 'libs/core/src/replication/apply/x.pg.ts', text });

const swallowed = /\.catch\(\(\) => (undefined|null|\{\})\)/;

const banned: readonly Banned[] = [
  {
    what: 'several variables from one list of values',
    pattern:
      /(^\s*|\b(const|let) )\[[^=[\]]+,[^=[\]]+\](: \[.*\])? = \[(?!\.\.\.)((?!\]\s*( as const\))?\.).)*\]( as const)?;$/,
    instead: 'one declaration or assignment on each line',
    where: anyScript,
    except: /^test\/tidy\//,
    broken: inProduct('let [nonce, left] = [null, items];'),
  },
  {
    what: 'new pg.Client and new pg.Pool',
    pattern: /\bnew (pg\.Client|pg\.Pool|DialedClient)\(/,
    instead: 'connect and createPool of postgres/connect.pg.ts: they set durability, names and deadlines',
    where: product,
    except:
      /libs\/(testing\/|fixtures\/|local-cluster\/database|core\/src\/(postgres\/connect|replication\/apply\/target\/session|changelog\/wal\/slot))/,
    broken: inProduct('const client = new pg.Client();'),
  },
  {
    what: 'private parts of pg',
    pattern:
      /\b(processID|secretKey)\b|[cC]lient\.connection\b|\{ connection \} =|\bconnection\.stream\b|[pP]ool\.options\b|\bextends pg\.(Query|Client|Pool|Connection)\b|\bpg\.(Query|Connection)\b|from 'pg(-logical-replication|-pool|-protocol|\/)/,
    instead: 'a function of postgres/driver/',
    where: product,
    except: /libs\/(testing|core\/src\/postgres\/driver)\//,
    broken: inProduct('pool.options.max += 1;'),
  },
  {
    what: 'private parts of grpc-js',
    pattern: /\b(call|server) as unknown\b|\bcall\._\w|from '@grpc\/grpc-js\//,
    instead: 'a function of grpc/private-parts.ts',
    where: /^(apps|libs\/(host|features))\/.*(?<!\.test)\.ts$/,
    except: /grpc\/private-parts\.ts$/,
    broken: { path: 'apps/gateway/src/grpc/x.ts', text: 'const { decoder } = call as unknown as Inner;' },
  },
  {
    what: 'the clocks, timers and random numbers of JavaScript and Node',
    pattern:
      /\b(performance\.(now|timeOrigin)|Date\.now|new Date\(\)|hrtime|AbortSignal\.timeout|Math\.random)|(?<![.\w])(set|clear)(Timeout|Interval)\b|\brandom(UUID|Int)\b/,
    instead: 'platform/runtime.ts',
    where: product,
    // The client, the fixtures and the console are not part of the server. The other exceptions deal with real
    // processes and networks.
    except:
      /^(libs\/(testing|client|local-cluster|fixtures)|apps\/console)\/|\/(platform\/(runtime|faults\/delays)|cli\/(watchdog|guarded-command))\.ts$/,
    broken: inProduct('const deadline = performance.now() + 1000;'),
  },
  {
    what: 'randomBytes for what is no secret',
    pattern: /\brandomBytes\(/,
    instead: 'randomHex of platform/runtime.ts',
    where: product,
    except: /^libs\/(testing|local-cluster)\/|\/(runtime|setup-script|setup\/(keys|questions))\.ts$/,
    broken: inProduct('const slot = randomBytes(4);'),
  },
  {
    what: 'a formula for growing pauses',
    pattern:
      /Ms \* \d(\.\d+)? (\*\*|\^)|\b2 \*\* [(a-zA-Z].*Math\.random|(?<!this\.)\b(\w+Ms) = Math\.min\(.*(\3 \*|\* \3\b)/,
    instead: 'backoffMs of platform/backoff.ts',
    where: product,
    // The client imports nothing from the server.
    except: /platform\/backoff\.ts$|^libs\/client\/transport\.ts$/,
    broken: inProduct('pauseMs = Math.min(pauseMaxMs, pauseMs * 2);'),
  },
  {
    what: 'a `begin` or `rollback` that is written by hand',
    pattern: /query\(\s*['`](begin|rollback)['`;]|['`]begin(;| isolation| read )/,
    instead: 'the functions of postgres/transaction.pg.ts',
    where: product,
    except: /postgres\/transaction\.pg\.ts$|^libs\/fixtures\//,
    broken: inProduct(`await client.query('begin');`),
  },
  {
    what: 'the characters of a SQLSTATE',
    pattern: /(?<!errcode = )'([0-5][0-9A-Z]|P[0Q]|XX)[0-9P]\d\d'|[sS]tate.*startsWith\('/,
    instead: 'its name in postgres/sqlstate.ts',
    where: /^(libs\/(core|features|host)|apps)\/.*(?<!\.test|\.testing)\.ts$/,
    // The pipeline imitates an error of the server, and its folder imports nothing from outside.
    except: /postgres\/(sqlstate|driver\/pipeline\.pg)\.ts$/,
    broken: inProduct(`if (sqlStateOf(cause) === '55P03') return;`),
  },
  {
    what: 'a further predicate on errors',
    pattern:
      /\b(const \w+ = |function \w+)\((cause|error|failure|reason|thrown): (unknown|\w*Error)\)(: (boolean|\w+ is )| =>.*\b(is|has)[A-Z]\w*\()/,
    instead: 'classify and isKind of postgres/classify.ts, hasCode, or hasCondition',
    where: server,
    // The other exceptions handle errors that `classify` cannot know: error classes of their own folder, file errors,
    // and errors of the client.
    except:
      /\/(postgres\/(classify|sqlstate)|errors\/error|parking\/failure|wal\/catalog\.pg|targets\/folder|cli\/failure)\.ts$/,
    broken: inProduct('const isTransient = (cause: unknown): boolean => true;'),
  },
  {
    what: 'a test for a code of pgquorum that is written by hand',
    pattern:
      /(?<!!)(isPgquorumError\(\w+\)|instanceof PgquorumError) && \w+\.(code ===|entry\.retry)|!(isPgquorumError\(\w+\)|\(\w+ instanceof PgquorumError\)) \|\| (\w+\.code !==|!\w+\.entry\.retry)/,
    instead: 'hasCode and hasRetryCode of platform/errors/error.ts',
    where: server,
    except: /errors\/error\.ts$/,
    broken: inProduct(`if (isPgquorumError(cause) && cause.code === 'timeout') return;`),
  },
  {
    what: 'a timeout for a connection that is a constant',
    pattern: /\b(connectionTimeoutMillis|connectTimeout|query_timeout): (?!(answer|connect)TimeoutMs\()/,
    instead: 'postgres/timeouts.ts, which adds the round trips to the server',
    where: product,
    except: /libs\/testing\//,
    broken: inProduct('const config = { connectionTimeoutMillis: 2000 };'),
  },
  {
    what: 'a further statement for the state of a node',
    pattern: /\$\{(nodeStateSql|memberStatusSql)\}|\bstatusPool\.query\b/,
    instead: 'the probe of nodes/probe.pg.ts, or a section of health/status/report.pg.ts',
    where: product,
    except: /\/(nodes\/(probe|node)|control\/tables|health\/status\/report)\.pg\.ts$/,
    broken: inProduct('await node.statusPool.query(sql);'),
  },
  {
    what: 'a further query on pg_attribute',
    pattern: /\bpg_attribute\b/,
    instead: 'describeTable, describeTableSql or columnsFrom of postgres/columns.pg.ts',
    where: product,
    // snapshot and fingerprints: they watch the catalog rows themselves for changes, also those of dropped columns.
    // quantized: it reads the column of an index, in a statement that is sent with each search and must stay short.
    except: /\/(postgres\/columns\.pg|take\/snapshot\.pg|wal\/fingerprints\.pg|queries\/quantized)\.ts$/,
    broken: inProduct('select a.attname from pg_attribute a'),
  },
  {
    what: 'new Kafka and new Admin',
    pattern: /\bnew (kafka\.)?(Kafka|Admin|Producer|Consumer)\(/,
    instead: 'TopicConnection of changelog/kafka/client.kafka.ts',
    where: product,
    // The consumer runs in the programs of users, with their settings.
    except:
      /libs\/(testing\/|(core\/src\/changelog\/kafka\/client|features\/change-streams\/consumer\/consumer)\.kafka)/,
    broken: inProduct('const kafka = new Kafka({});'),
  },
  {
    what: 'process.env in core and apps',
    pattern: /\bprocess\.env\b/,
    instead: 'loadSettings of platform/config/settings.ts, read once where a process begins',
    where: product,
    except:
      // These two files of postgres/ follow the variables of libpq.
      /libs\/(testing|local-cluster|fixtures)\/|apps\/[a-z]+\/src\/(main|process|settings)\.ts|supervisor\/applications\.ts|cli\/guarded-command\.ts|postgres\/(programs|passwords|dial\.pg)\.ts/,
    broken: inProduct(`const level = process.env['LEVEL'];`),
  },
  {
    what: 'a move of a shard beside the mover',
    pattern: /\bswitchShard\(/,
    instead: 'a goal for the Mover of rebalancing/moves/mover.pg.ts, which holds the lease',
    where: product,
    except: /rebalancing\/moves\/(move|mover\.pg)\.ts$/,
    broken: inProduct('await switchShard(options);'),
  },
  {
    what: 'process.exit',
    pattern: /\bprocess\.exit\(/,
    instead: 'process.exitCode, an AbortSignal, and loops that end',
    where: product,
    except: /apps\/[a-z]+\/src\/(main|process)\.ts/,
    broken: inProduct('process.exit(1);'),
  },
  {
    what: 'now() and current_timestamp in SQL',
    pattern: /(?<![.\w])now\(\)|\bcurrent_timestamp\b/i,
    instead: "clock_timestamp(): now() is the transaction's start",
    where: /^(libs|apps)\/.*\.(ts|sql)$|^migrations\//,
    broken: { path: 'migrations/000009_x.sql', text: 'select now();' },
  },
  {
    what: 'hashtext',
    pattern: /\bhashtext\(/,
    instead: 'hashtextextended: advisory keys of 32 bits collide',
    where: /^(libs|apps)\/.*\.(ts|sql)$|^migrations\//,
    broken: inProduct('select pg_advisory_lock(hashtext($1))'),
  },
  {
    what: 'keys of advisory locks of its own',
    pattern: /\bhashtextextended\('pgquorum|advisory_(xact_)?lock(_shared)?\(\d/,
    instead: 'those of postgres/locks.ts, which says in which order they are taken',
    where: productWithSql,
    except: /postgres\/locks\.ts$/,
    broken: inProduct(`select pg_advisory_lock(hashtextextended('pgquorum x', 0))`),
  },
  {
    what: 'statements that drop or rebuild an index, or build one concurrently',
    pattern: /['`](drop index|reindex|create (unique )?index concurrently) [^'`]*\$\{/,
    instead: 'reconcileIndexes of ddl/indexes/reconcile.pg.ts',
    where: product,
    // Preflight only shows the statement to the operator. The replay of schema changes is in a room above.
    except: /(ddl\/indexes\/reconcile|apply\/schema\/indexes)\.pg\.ts$|membership\/preflight\//,
    broken: inProduct('await client.query(`drop index concurrently ${name}`);'),
  },
  {
    what: 'synchronous_commit = off',
    pattern: /synchronous_commit(\s*=|',)\s*'?off/i,
    instead: 'nothing: what we acknowledge or read on must not vanish',
    where: productWithSql,
    // A change that an edge applies stays in its log until it is on disk. See replication/apply/lanes/early-commits.ts.
    // Decisions about transactions stay in the Raft log in the same way. Clocks and traffic are only measurements.
    // A borrowed session writes clocks and nonces. A node keeps its earlier nonces, so a peer may lose the last one.
    except:
      /^libs\/testing\/|\/(write-progress|transaction-tables|clock-drift|samples|borrowed-session|.*\.test)\./,
    broken: inProduct(`set synchronous_commit = off`),
  },
  {
    what: 'listen and notify in triggers',
    pattern: /pg_notify|\bnotify\s+\w/i,
    instead: 'nothing: PREPARE TRANSACTION refuses a transaction that used it',
    where: /^libs\/core\/src\/(tables|ddl\/changes\/script)\/|^migrations\//,
    // No trigger calls the functions of this migration. They run after the commit.
    except: /_sql_waits\.sql$/,
    broken: { path: 'migrations/000009_x.sql', text: `perform pg_notify('a', 'b');` },
  },
  {
    what: '@ts-ignore, lint switches and `as any`',
    pattern: /@ts-(ignore|nocheck|expect-error)|(ox|es)lint-disable|\bas any\b/,
    instead: 'a type that is true',
    where: /\.tsx?$/,
    except: /^test\/tidy\//,
    broken: inProduct('const a = b as any;'),
  },
  {
    what: 'casts of the arguments or the checkpoint of a job',
    pattern: /\bjob\.(arguments|secret|checkpoint) as\b/,
    instead: 'the types of its definition: defineJob of jobs/job.ts',
    where: product,
    broken: inProduct('const { node } = job.arguments as Arguments;'),
  },
  {
    what: 'plugins of the bundler that read the source of packages',
    pattern: /\breadFile(Sync)?\(/,
    instead: "esbuild's `external`, for a package that does not work in a bundle",
    where: /^scripts\/bundle\.mjs$/,
    broken: { path: 'scripts/bundle.mjs', text: 'const text = await readFile(path);' },
  },
  {
    what: 'text that becomes HTML',
    pattern:
      /(inner|outer|insertAdjacent)HTML|dangerouslySetInnerHTML|setHTMLUnsafe|\bsrcdoc\b|document\.write/,
    instead: 'children of elements, which stay text: rows come from strangers',
    where: product,
    broken: { path: 'apps/console/src/x.tsx', text: '<p dangerouslySetInnerHTML={{ __html: row }} />' },
  },
  {
    what: 'console',
    pattern: /\bconsole\.(log|error|warn|info|debug)\(/,
    instead: 'the logger of platform/observability/logger.ts',
    where: product,
    broken: inProduct(`console.log('a');`),
  },
  {
    what: 'a rejection that is dropped without a word',
    pattern: swallowed,
    instead: 'a comment that says why that is right',
    where: product,
    broken: inProduct('await client.end().catch(() => undefined);'),
  },
  {
    what: 'test runners and assertions beside Jest',
    pattern: /from '(node:test|node:assert(\/strict)?|vitest|chai)'/,
    instead: '@jest/globals',
    where: anyScript,
    except: /^test\/tidy\//,
    broken: { path: 'test/x.test.ts', text: `import { test } from 'node:test';` },
  },
  {
    what: 'a benchmark without the default index',
    pattern: /\bnoIndex\b|\btype"?: ['"]none['"]/,
    instead: 'index of bench/setup/vector-index.ts, which gives the figure at default settings first',
    where: /^bench\/.*\.ts$/,
    except: /^bench\/setup\/(servers|vector-index)\.ts$/,
    broken: { path: 'bench/x.bench.ts', text: `await put('docs', { index: { type: 'none' } });` },
  },
];

/**
 * Removes the lines that swallow a rejection if a comment explains why, on the same line or up to five lines before.
 */
function withoutExplained(file: ProjectFile): ProjectFile {
  const lines = file.text.split('\n');
  const explained = (at: number): boolean =>
    lines.slice(Math.max(0, at - 5), at).some((line) => /^\s*\/\/ \w/.test(line)) ||
    /\/\/ \w/.test(lines[at]!);
  return {
    ...file,
    text: lines.map((line, at) => (swallowed.test(line) && explained(at) ? '' : line)).join('\n'),
  };
}

export const bannedRules: readonly Rule[] = banned.map(
  ({ what, pattern, instead, where, except, broken }) => ({
    name: `not ${what}, but ${instead}`,
    check: (file) =>
      where.test(file.path) && !(except?.test(file.path) ?? false)
        ? matchingLines(withoutExplained(file), pattern, `not ${what}, but ${instead}`)
        : [],
    broken,
  }),
);
