/**
 * `cluster.json`: the addresses of the embedded cluster that is running. It contains passwords, so only its owner may
 * read it.
 */
import { readFileSync, renameSync, rmSync, writeFileSync } from 'node:fs';

export interface ClusterFile {
  readonly http: string;
  readonly grpc: string;
  readonly sql?: string | undefined;
  /** The brokers of Kafka, if `up` runs them. */
  readonly kafka?: readonly string[] | undefined;
  readonly nodes: readonly { readonly name: string; readonly zone: string; readonly url: string }[];
}

export function writeClusterFile(path: string, content: ClusterFile): void {
  writeFileSync(`${path}.new`, `${JSON.stringify(content, null, 2)}\n`, { mode: 0o600 });
  renameSync(`${path}.new`, path);
}

/** Undefined if no cluster is running here, or if it is still starting. */
export function readClusterFile(path: string): ClusterFile | undefined {
  try {
    return JSON.parse(readFileSync(path, 'utf8')) as ClusterFile;
  } catch (cause) {
    if ((cause as NodeJS.ErrnoException).code === 'ENOENT') return undefined;
    throw cause;
  }
}

export function removeClusterFile(path: string): void {
  rmSync(path, { force: true });
}
