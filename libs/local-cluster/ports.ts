/**
 * Finds free TCP ports on the loopback address. Another process may take a free port a moment later, so callers must be
 * able to try again with another port.
 */
import { randomInt } from 'node:crypto';
import { createServer } from 'node:net';

/** Whether nothing listens on this port of this address. */
export function isPortFree(port: number, host = '127.0.0.1'): Promise<boolean> {
  return new Promise((resolve) => {
    const probe = createServer();
    probe.once('error', () => resolve(false));
    probe.listen({ port, host, exclusive: true }, () => probe.close(() => resolve(true)));
  });
}

/**
 * These ports are below the range that systems use for outgoing connections. So no such connection takes the port of a
 * server while the server restarts.
 */
const firstPort = 20_000;
const lastPort = 32_000;

/** Returns `count` different free ports. They are random, so that two processes rarely choose the same ones. */
export async function freePorts(count: number, host = '127.0.0.1'): Promise<number[]> {
  const found = new Set<number>();
  for (let tries = 0; found.size < count; tries++) {
    if (tries > 2000)
      throw new Error(`no ${count} free ports between ${firstPort} and ${lastPort} on ${host}`);
    const port = randomInt(firstPort, lastPort);
    if (!found.has(port) && (await isPortFree(port, host))) found.add(port);
  }
  return [...found];
}

/** Returns the wanted port if it is free, else any free port. 0 means any port. */
export async function portOr(wanted: number, host = '127.0.0.1'): Promise<number> {
  if (wanted !== 0 && (await isPortFree(wanted, host))) return wanted;
  const [port] = await freePorts(1, host);
  return port!;
}
