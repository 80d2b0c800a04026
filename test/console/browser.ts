/**
 * Opens the console in the machine's Chromium.
 *
 *     describeInBrowser('the jobs', (open) => {
 *       test('…', async () => {
 *         const { page, checkAppearance } = await open(`${url}/#/jobs`);
 *         await page.getByRole('table', { name: 'Jobs' }).waitFor();
 *         await checkAppearance('jobs');
 *       });
 *     });
 *
 * A test fails if its page reports an error, violates the content security policy or sends a request to another host.
 */
import { existsSync, readFileSync } from 'node:fs';
import { createRequire } from 'node:module';
import { delimiter, join } from 'node:path';
import { afterAll, afterEach, describe, expect } from '@jest/globals';
import type * as Playwright from 'playwright-core';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { keepsFiles, skipped, waitMs } from '#testing/variables.ts';

const require = createRequire(import.meta.url);

/**
 * Prefers the headless shell. The full browser renders its toolbars for each new context, which takes longer than
 * rendering most of our pages.
 */
const executablePath = ['chromium-headless-shell', 'chromium', 'chromium-browser', 'google-chrome']
  .flatMap((name) => (process.env['PATH'] ?? '').split(delimiter).map((folder) => join(folder, name)))
  .find((path) => existsSync(path));
const available = executablePath !== undefined && !skipped.has('chromium');

/** With PGQUORUM_TEST_KEEP, `checkAppearance` saves a screenshot of each theme and width in this folder. */
const screenshots = join(projectRoot, '.cache/screenshots');

const desktop = { width: 1360, height: 860 };
const phone = { width: 375, height: 740 };
/** A host name that resolves to this machine, as an attacker's host name does after DNS rebinding. */
export const reboundHost = 'rebound.example';

export interface Visit {
  readonly page: Playwright.Page;
  /** `<method> <path>` of each request so far. */
  readonly requests: readonly string[];
  /** Allows errors whose text matches. Chromium reports each failed request, as `… status of 409 (Conflict) <url>`. */
  readonly allowErrors: (pattern: RegExp) => void;
  /** Runs axe-core in the light theme, the dark theme and at a phone's width. The page must not scroll sideways. */
  readonly checkAppearance: (name: string) => Promise<void>;
}

/** Opens a page. With `apiKey`, the tab is signed in. Each visit has its own storage, and ends with its test. */
export type Open = (url: string, options?: { readonly apiKey?: string }) => Promise<Visit>;

/** Like `describe`. Its tests share one browser. They are left out if there is no Chromium. */
export function describeInBrowser(name: string, define: (open: Open) => void): void {
  (available ? describe : describe.skip)(name, () => {
    let browser: Promise<Playwright.Browser> | undefined;
    const ends: (() => Promise<string[]>)[] = [];
    afterEach(async () => expect((await Promise.all(ends.splice(0).map((end) => end()))).flat()).toEqual([]));
    afterAll(async () => (await browser)?.close());
    define(async (url, { apiKey } = {}) => {
      const context = await (
        await (browser ??= launch())
      ).newContext({ viewport: desktop, reducedMotion: 'reduce' });
      context.setDefaultTimeout(waitMs);
      const page = await context.newPage();
      const { errors, requests } = watch(page, new URL(url).origin);
      const allowed: RegExp[] = [];
      ends.push(async () => {
        const found = errors.filter((text) => !allowed.some((pattern) => pattern.test(text)));
        await context.close();
        return found;
      });
      if (apiKey !== undefined)
        await page.addInitScript(
          `if (!window.name) { window.name = 'signed in'; sessionStorage['pgquorum.key'] = ${JSON.stringify(apiKey)} }`,
        );
      await page.goto(url);
      return {
        page,
        requests,
        allowErrors: (pattern) => void allowed.push(pattern),
        checkAppearance: (look) => checkAppearance(page, look),
      };
    });
  });
}

function launch(): Promise<Playwright.Browser> {
  const { chromium } = require('playwright-core') as typeof Playwright;
  const args = ['--disable-gpu', '--no-proxy-server', `--host-resolver-rules=MAP ${reboundHost} 127.0.0.1`];
  return chromium.launch({ executablePath: executablePath!, args });
}

/** Records the errors and requests of a page. Violations of the content security policy count as errors. */
function watch(page: Playwright.Page, origin: string): { errors: string[]; requests: string[] } {
  const errors: string[] = [];
  const requests: string[] = [];
  page.on('console', (message) => {
    if (message.type() === 'error') errors.push(`${message.text()} ${message.location().url}`);
  });
  page.on('pageerror', (error) => errors.push(`uncaught: ${error.stack ?? error.message}`));
  page.on('request', (request) => {
    const url = new URL(request.url());
    if (url.origin === origin) requests.push(`${request.method()} ${url.pathname}`);
    else errors.push(`a request to another host: ${url.href}`);
  });
  return { errors, requests };
}

const axeSource = (): string => readFileSync(require.resolve('axe-core/axe.min.js'), 'utf8');
const seriousFindings = (options: object): string => `
  axe.run({ preload: false, resultTypes: ['violations'], ...${JSON.stringify(options)} }).then(({ violations }) =>
    violations
      .filter(({ impact }) => impact === 'serious' || impact === 'critical')
      .flatMap(({ id, nodes }) => nodes.map((node) => id + ': ' + node.html + ' ' + node.failureSummary)))`;

/** A theme changes only colours, and a width only the layout. So all other axe rules run only once, in `light`. */
const looks = [
  {
    look: 'dark',
    colorScheme: 'dark',
    size: desktop,
    axe: { runOnly: ['color-contrast', 'link-in-text-block'] },
  },
  {
    look: 'phone',
    colorScheme: 'light',
    size: phone,
    axe: { runOnly: ['cat.keyboard', 'cat.name-role-value'] },
  },
  { look: 'light', colorScheme: 'light', size: desktop, axe: {} },
] as const;

async function checkAppearance(page: Playwright.Page, name: string): Promise<void> {
  if (await page.evaluate(`typeof axe === 'undefined'`)) await page.evaluate(`${axeSource()};0`);
  const findings: string[] = [];
  for (const { look, colorScheme, size, axe } of looks) {
    await page.emulateMedia({ colorScheme });
    await page.setViewportSize(size);
    // The page reacts to the new size in the next frame, and renders in the one after it.
    await page.evaluate(
      `document.fonts.ready.then(async () => { for (let n = 0; n < 3; n++) await new Promise(requestAnimationFrame) })`,
    );
    if (keepsFiles) {
      const fullPage = (await page.getByRole('dialog').count()) === 0;
      await page.screenshot({ path: join(screenshots, `${name}-${look}.png`), fullPage });
    }
    const found = await page.evaluate<string[]>(seriousFindings(axe));
    if (await page.evaluate('document.documentElement.scrollWidth > innerWidth'))
      found.push('scrolls sideways');
    findings.push(...found.map((finding) => `${name}, ${look}: ${finding}`));
  }
  expect(findings).toEqual([]);
}
