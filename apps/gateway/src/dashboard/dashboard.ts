/** The live page, a single HTML file. Its security policy only allows the script and the style in that file. */
import { createHash } from 'node:crypto';
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { projectRoot } from '#core/platform/config/project-root.ts';

export class Dashboard {
  readonly html: string;
  readonly headers: Readonly<Record<string, string>>;

  constructor(file = join(projectRoot, 'apps/gateway/dashboard/index.html')) {
    this.html = readFileSync(file, 'utf8');
    const policy = [
      `default-src 'none'`,
      `script-src ${this.#hashes('script')}`,
      `style-src ${this.#hashes('style')}`,
      `connect-src 'self'`,
      `img-src data:`,
      `base-uri 'none'`,
      `form-action 'none'`,
      `frame-ancestors 'none'`,
    ];
    this.headers = {
      'content-type': 'text/html; charset=utf-8',
      'content-security-policy': policy.join('; '),
      'referrer-policy': 'no-referrer',
    };
  }

  #hashes(tag: string): string {
    const found = [...this.html.matchAll(new RegExp(`<${tag}>([\\s\\S]*?)</${tag}>`, 'g'))];
    return found
      .map((match) => `'sha256-${createHash('sha256').update(match[1]!).digest('base64')}'`)
      .join(' ');
  }
}
