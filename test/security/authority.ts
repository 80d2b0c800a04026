/** A certificate authority for tests. Its files, and the certificates that it issues, are in one folder. */
import { execFileSync } from 'node:child_process';
import { writeFileSync } from 'node:fs';
import { join } from 'node:path';

const newKey = ['-newkey', 'ec', '-pkeyopt', 'ec_paramgen_curve:P-256', '-nodes', '-days', '2'];

export class Authority {
  readonly cert: string;
  readonly #key: string;
  readonly #folder: string;

  constructor(folder: string, name: string) {
    this.#folder = folder;
    this.cert = join(folder, `${name}.crt`);
    this.#key = join(folder, `${name}.key`);
    this.#openssl('req', '-x509', ...newKey, '-keyout', this.#key, '-out', this.cert, '-subj', `/CN=${name}`);
  }

  /** Returns the paths of a certificate for the loopback address, and of its key. */
  issue(name: string, days = 2): { readonly cert: string; readonly key: string } {
    const cert = join(this.#folder, `${name}.crt`);
    const key = join(this.#folder, `${name}.key`);
    writeFileSync(join(this.#folder, 'san'), 'subjectAltName=DNS:localhost,IP:127.0.0.1\n');
    this.#openssl('req', ...newKey, '-keyout', key, '-out', 'request', '-subj', `/CN=${name}`);
    const signer = ['-CA', this.cert, '-CAkey', this.#key, '-CAcreateserial'];
    this.#openssl(
      'x509',
      '-req',
      '-in',
      'request',
      ...signer,
      '-days',
      String(days),
      '-extfile',
      'san',
      '-out',
      cert,
    );
    return { cert, key };
  }

  /** Like `issue`, but the certificate has been valid for a year, and expires in ten days. */
  issueExpiring(name: string): { readonly cert: string; readonly key: string } {
    const files = this.issue(name);
    const inDays = (days: number): string =>
      new Date(Date.now() + days * 86_400_000).toISOString().replaceAll(/[-:T]|\.\d+/g, '');
    const config =
      'database=issued\nnew_certs_dir=.\nrand_serial=yes\ndefault_md=sha256\npolicy=any\n[any]\ncommonName=supplied';
    writeFileSync(join(this.#folder, 'config'), `[ours]\n${config}\n`);
    writeFileSync(join(this.#folder, 'issued'), '');
    const signer = ['-config', 'config', '-name', 'ours', '-cert', this.cert, '-keyfile', this.#key];
    const contents = ['-startdate', inDays(-365), '-enddate', inDays(10), '-extfile', 'san'];
    this.#openssl('ca', '-batch', '-notext', ...signer, ...contents, '-in', 'request', '-out', files.cert);
    return files;
  }

  #openssl(...args: string[]): void {
    execFileSync('openssl', args, { cwd: this.#folder, stdio: 'pipe' });
  }
}
