/**
 * The manual as a site. The pages are the Markdown files of the project as they are, so they stay readable on GitHub.
 * The navigation is read from docs/README.md. `npm run docs` serves the site.
 */
import { readFileSync } from 'node:fs';
import { join, posix, relative } from 'node:path';
import { defineConfig } from 'vitepress';
import { projectRoot } from '../../prepare.mjs';

const textOf = (path) => readFileSync(join(projectRoot, path), 'utf8');
const isPage = (path) => /^([A-Z]+|bench\/README|docs\/.*)\.md$/.test(path);
const renamed = (path) => path.replace(/README\.md$/, 'index.md');

/** Each heading of the table of contents is a group, and so is each bold line. A page is listed only once. */
function sidebar() {
  const listed = new Set();
  const [, ...sections] = textOf('docs/README.md').split(/^(?:## |\*\*)/m);
  return sections.flatMap((section) => {
    const paths = section.matchAll(/\]\(([^)#]+\.md)/g).map(([, link]) => posix.join('docs', link));
    const items = [...new Set(paths).difference(listed)].map((path) => {
      listed.add(path);
      return { text: /^# (.*)/.exec(textOf(path))[1], link: `/${renamed(path)}` };
    });
    return items.length === 0
      ? []
      : { text: /^[^*\n]+/.exec(section)[0], items, collapsed: listed.size > 20 };
  });
}

/** A link to a source file has no page, so only its text stays. A README is the index of its folder. */
function resolveLinks({ tokens, env }) {
  const from = posix.dirname(relative(projectRoot, env.realPath ?? env.path ?? ''));
  for (const { children } of tokens)
    for (const [at, open] of (children ?? []).entries()) {
      const href = open.type === 'link_open' ? open.attrGet('href') : '#';
      if (/^(#|[a-z]+:)/.test(href)) continue;
      const [path, anchor] = href.split(/(?=#)/);
      const target = posix.join(from, path);
      if (isPage(target)) open.attrSet('href', `/${renamed(target)}${anchor ?? ''}`);
      else
        for (const token of [open, children.find(({ type }, later) => later > at && type === 'link_close')])
          Object.assign(token, { type: 'text', content: '' });
    }
}

function drawDiagrams({ renderer: { rules } }) {
  const { fence } = rules;
  rules.fence = (tokens, at, ...rest) =>
    tokens[at].info === 'mermaid'
      ? `<Diagram source="${encodeURIComponent(tokens[at].content)}" />`
      : fence(tokens, at, ...rest);
}

/** Each page becomes a module that imports Vue. The pages lie outside this folder, and so would not find it. */
const findVue = {
  name: 'find-vue',
  enforce: 'pre',
  resolveId(id, _importer, { ssr }) {
    if (!/^vue($|\/)/.test(id)) return null;
    return ssr ? { id, external: true } : this.resolve(id, import.meta.filename);
  },
};

export default defineConfig({
  title: 'pgquorum',
  description: 'Multi-master pgvector over stock PostgreSQL',
  srcDir: projectRoot,
  srcExclude: ['!(docs|bench)/**/*.md', 'bench/*/**/*.md'],
  rewrites: renamed,
  // The pages name the addresses of a cluster on the reader's machine.
  ignoreDeadLinks: [/^http:\/\/(127\.0\.0\.1|localhost)/],
  markdown: {
    html: false,
    // Braces in the manual are JSON, and not attributes.
    attrs: { disable: true },
    // The anchors of GitHub, which the links between the pages use.
    anchor: {
      slugify: (title) =>
        title
          .toLowerCase()
          .replaceAll(/[^\w\- ]/g, '')
          .replaceAll(' ', '-'),
    },
    config(markdown) {
      markdown.core.ruler.push('links', resolveLinks);
      drawDiagrams(markdown);
    },
  },
  vite: {
    plugins: [findVue],
    // Mermaid is large, but only pages with a diagram load it.
    build: { chunkSizeWarningLimit: 4000 },
  },
  themeConfig: {
    nav: [
      { text: 'Start', link: '/docs/start/first-steps' },
      { text: 'Contents', link: '/docs/' },
      { text: 'What to do when …', link: '/docs/operating/' },
      { text: 'API', link: '/docs/reference/operations' },
    ],
    sidebar: sidebar(),
    search: { provider: 'local' },
    outline: [2, 3],
  },
});
