/** A proxy that terminates TLS in front of a Postgres server, because the test servers are built without TLS. */
import { execFileSync } from 'node:child_process';
import net from 'node:net';
import { createSecureContext, TLSSocket, type SecureContextOptions } from 'node:tls';

export interface TlsFront extends AsyncDisposable {
  readonly host: string;
  readonly port: number;
}

/**
 * Accepts only TLS 1.2, which needs one round trip more than TLS 1.3. Without `current`, which returns a certificate
 * and its key, clients connect with `sslmode=require`.
 */
export async function tlsBefore(url: string, current?: () => SecureContextOptions): Promise<TlsFront> {
  const request =
    'req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=localhost -keyout -';
  const pem = execFileSync('openssl', request.split(' '), { stdio: 'pipe' });
  const secureContext = createSecureContext({ key: pem, cert: pem, maxVersion: 'TLSv1.2' });
  const { hostname: host, port } = new URL(url);
  const sockets = new Set<net.Socket>();
  const front = net.createServer({ noDelay: true }, (plain) => {
    sockets.add(plain);
    plain.on('error', () => undefined);
    // The first message of the client asks whether the server speaks TLS.
    plain.once('data', () => {
      plain.write('S');
      const client = new TLSSocket(plain, {
        isServer: true,
        secureContext: current ? createSecureContext(current()) : secureContext,
      });
      const server = net.connect({ host, port: Number(port), noDelay: true });
      client.pipe(server).pipe(client);
      client.on('error', () => undefined).on('close', () => server.destroy());
      server.on('error', () => client.destroy());
    });
  });
  await new Promise<void>((resolve) => front.listen(0, '127.0.0.1', resolve));
  return {
    host: '127.0.0.1',
    port: (front.address() as net.AddressInfo).port,
    [Symbol.asyncDispose]: async () => {
      for (const socket of sockets) socket.destroy();
      await new Promise((resolve) => front.close(resolve));
    },
  };
}
