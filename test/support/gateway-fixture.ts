/** Runs a gateway inside the test's process, with a client that knows only HTTP. */
import type pg from 'pg';
import { settingsTableWith, type Settings } from '#core/platform/config/settings.ts';
import type { Tuning } from '#core/platform/config/tuning.ts';
import { createLogger } from '#core/platform/observability/logger.ts';
import { readSettings } from '#core/platform/secrets/secrets.ts';
import { features as allFeatures } from '#features/index.ts';
import type { Feature } from '#host/feature.ts';
import { exchangeProblem } from '#testing/openapi-exchange.ts';
import { query } from '#testing/query.pg.ts';
import { noteSeen } from '#testing/wait.ts';
import { createGateway, type Gateway } from '../../apps/gateway/src/gateway.ts';
import { pgBin } from './pg-bin.ts';

export interface NodeUrl {
  readonly name: string;
  readonly url: string;
  readonly zone: string;
  readonly weight?: number;
}

export interface Answer {
  readonly status: number;
  readonly headers: Headers;
  /** Parsed if it is JSON. */
  readonly body: unknown;
}

export interface Send {
  readonly body?: unknown;
  /** A body that is sent as it is, without JSON encoding. */
  readonly raw?: string | Buffer<ArrayBuffer>;
  readonly headers?: Record<string, string>;
}

export interface TestGateway extends AsyncDisposable {
  readonly gateway: Gateway;
  readonly nodes: readonly NodeUrl[];
  readonly log: readonly string[];
  send(method: string, path: string, send?: Send): Promise<Answer>;
  /** Runs one statement on a node as pgquorum's own role. */
  sql<R extends pg.QueryResultRow>(node: number, text: string, values?: unknown[]): Promise<R[]>;
}

export function settingsFor(
  nodes: readonly NodeUrl[],
  cluster: string,
  extra: Record<string, string> = {},
  tuning: Partial<Tuning> = {},
  features = allFeatures,
): Settings {
  const env = {
    PGQUORUM_NODES: JSON.stringify(nodes.map(({ name, url, zone, weight }) => ({ name, url, zone, weight }))),
    PGQUORUM_CLUSTER: cluster,
    PGQUORUM_HTTP_PORT: '0',
    PGQUORUM_GRPC_PORT: '0',
    PGQUORUM_PG_BIN: pgBin,
    // Many tests make conflicts on purpose, and expect a healthy cluster afterwards.
    PGQUORUM_LOST_WRITES_MAX: '1000000000',
    ...extra,
  };
  return readSettings(settingsTableWith(features), env, { tuning, file: null });
}

export interface GatewayOptions {
  readonly nodes: readonly NodeUrl[];
  readonly cluster: string;
  readonly env?: Record<string, string>;
  readonly tuning?: Partial<Tuning>;
  /** Default: all. */
  readonly features?: readonly Feature[];
}

export async function startGateway({
  nodes,
  cluster,
  env,
  tuning,
  features,
}: GatewayOptions): Promise<TestGateway> {
  const log: string[] = [];
  const gateway = await createGateway(
    settingsFor(nodes, cluster, env, tuning, features),
    createLogger({ app: 'test', level: 'debug', write: (line) => log.push(line) }),
    { features },
  );
  const base = `http://127.0.0.1:${gateway.httpPort}`;
  return {
    gateway,
    nodes,
    log,
    send: async (method, path, { body, raw, headers = {} } = {}) => {
      const text = raw ?? (body === undefined ? undefined : JSON.stringify(body));
      const response = await fetch(`${base}${path}`, {
        method,
        headers: { ...(text === undefined ? {} : { 'content-type': 'application/json' }), ...headers },
        ...(text === undefined ? {} : { body: text }),
      });
      const answer = await response.text();
      noteSeen(`${method} ${path}`, answer);
      const contentType = response.headers.get('content-type');
      const isJson = /json/.test(contentType ?? '');
      const parsed = isJson && answer !== '' ? (JSON.parse(answer) as unknown) : answer;
      const problem =
        method === 'HEAD' || method === 'OPTIONS'
          ? null
          : exchangeProblem({ method, path, sent: body, status: response.status, contentType, body: parsed });
      if (problem !== null) throw new Error(`not as the OpenAPI document has it: ${problem}`);
      return { status: response.status, headers: response.headers, body: parsed };
    },
    sql: (node, text, values) => query(nodes[node]!, text, values),
    [Symbol.asyncDispose]: () => gateway.close(),
  };
}
