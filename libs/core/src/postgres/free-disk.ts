/** How much disk space a server has left, if it runs on this machine. */
import { statfs } from 'node:fs/promises';

const isHere = (url: string): boolean => {
  const { hostname, searchParams } = new URL(url);
  const host = searchParams.get('host') ?? hostname;
  return host === '' || host.startsWith('/') || /^(localhost|127\.\d+\.\d+\.\d+|\[?::1\]?)$/.test(host);
};

/**
 * Null if this cannot be found out: the server runs on another machine or in a container, or the role may not see the
 * path of its data directory.
 */
export async function freeDisk(
  url: string,
  dataDirectory: string | undefined,
): Promise<{ freeBytes: number; totalBytes: number } | null> {
  if (dataDirectory === undefined || !isHere(url)) return null;
  try {
    const { bavail, blocks, bsize } = await statfs(dataDirectory);
    return { freeBytes: bavail * bsize, totalBytes: blocks * bsize };
  } catch {
    return null; // there is no such folder here: the server is behind a forwarded port
  }
}
