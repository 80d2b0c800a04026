/** The alert rules. failover-alerts.test.ts and firing.test.ts cause each alert on a real cluster. */
import { existsSync, readFileSync } from 'node:fs';
import { join } from 'node:path';
import { describe, expect, test } from '@jest/globals';
import { problemCodes } from '#core/health/problems/problem.ts';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { alertsIn, available, deployPath, outputOf, rules, rulesPath } from './tools.ts';
import { manual } from '../documents/manual.ts';

const alerts = alertsIn(rules);
const unitTests = join(projectRoot, 'test/deploy/alerts.yaml');

(available('prometheus') ? describe : describe.skip)('promtool', () => {
  test('accepts the rules', async () => {
    const said = await outputOf('promtool', ['check', 'rules', '--lint-fatal', deployPath(rulesPath)]);
    expect(said).toContain('SUCCESS');
  });

  test('accepts the configuration for docker-compose.yml', async () => {
    const file = join(projectRoot, 'docker/prometheus.yml');
    expect(await outputOf('promtool', ['check', 'config', '--syntax-only', file])).toContain('SUCCESS');
  });

  test('passes their unit tests', async () => {
    expect(await outputOf('promtool', ['test', 'rules', unitTests])).toContain('SUCCESS');
  });
});

test('a test causes every alert on a real cluster, and sees it fire', () => {
  const text = ['failover-alerts', 'firing']
    .map((name) => readFileSync(join(projectRoot, `test/deploy/${name}.test.ts`), 'utf8'))
    .join();
  const fired = [...text.matchAll(/prometheus\.fires\('(\w+)'/g)].map(([, name]) => `Pgquorum${name}`);
  expect(new Set(fired)).toEqual(new Set(alerts.map(({ alert }) => alert)));
});

test('every alert links to a page and a heading that exist', () => {
  const exists = (url: string): boolean => {
    const [page, anchor] = url.split('#');
    if (!existsSync(join(projectRoot, page!))) return false;
    const headings = readFileSync(join(projectRoot, page!), 'utf8').match(/(?<=^#+ ).*/gm)!;
    const anchors = headings.map((heading) =>
      heading
        .toLowerCase()
        .replaceAll(/[^\w -]/g, '')
        .replaceAll(' ', '-'),
    );
    return anchor === undefined || anchors.includes(anchor);
  };
  expect(alerts.map(({ annotations }) => annotations.runbook_url).filter((url) => !exists(url))).toEqual([]);
});

test('the page lists every alert with its severity and its link', () => {
  const page = manual('docs/operating/monitoring.md#alerts-and-the-dashboard');
  const listed = [...page.matchAll(/^\| \[(\w+)\]\((.+?)\) \| (\w+) \|/gm)].map(
    ([, name, link, severity]) =>
      `Pgquorum${name} ${severity} ${join('docs/operating', link!.replace(/^#/, 'monitoring.md#'))}`,
  );
  expect(listed.toSorted()).toEqual(
    alerts.map((rule) => `${rule.alert} ${rule.labels.severity} ${rule.annotations.runbook_url}`).toSorted(),
  );
});

test('the rules name only problems that health has', () => {
  const expressions = rules.groups.flatMap((group) => group.rules.map(({ expr }) => expr)).join();
  const named = [...expressions.matchAll(/problem[\w:]+\{\s*code[=!]~?"(.+?)"/g)].flatMap(([, codes]) =>
    codes!.split('|'),
  );
  expect(named).not.toEqual([]);
  expect(named.filter((name) => !problemCodes.some((code) => new RegExp(`^${name}$`).test(code)))).toEqual(
    [],
  );
});
