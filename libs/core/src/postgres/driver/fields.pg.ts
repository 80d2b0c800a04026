/**
 * The fields of pg's clients and pools that its manual does not describe.
 *
 * This folder contains every use of the driver's private parts. The driver's version is pinned, and driver.test.ts
 * fails when these parts change. docs/internals/decisions.md gives the reason for each use.
 */
import type { Socket } from 'node:net';
import type pg from 'pg';

/** The client's socket. With TLS, this is the TLS socket, which reads and writes unencrypted data. */
export const socketOf = (client: pg.ClientBase): Socket => (client as pg.Client).connection.stream as Socket;

/**
 * Closes the connection at once. `end()` would wait for the answers to all statements that were sent, which may never
 * come.
 */
export function destroySocket(client: pg.ClientBase): void {
  socketOf(client).destroy();
}

/** The process id that the other side sent when the session began. A connection pooler makes one up. */
export const announcedPid = (client: pg.Client): number | null =>
  (client as unknown as { processID: number | null }).processID;

/** The present limit of the pool's connections. */
export const poolMax = (pool: pg.Pool): number => pool.options.max;

/**
 * Changes only the pool's maximum size. The pool neither closes a connection nor serves a waiting caller because of
 * this.
 */
export function resizePool(pool: pg.Pool, by: number): void {
  pool.options.max += by;
}

/** Makes the pool call these getters whenever it needs the options. Its constructor would copy their values once. */
export function useLiveOptions(pool: pg.Pool, getters: pg.PoolConfig): void {
  Object.defineProperties(pool.options, Object.getOwnPropertyDescriptors(getters));
}
