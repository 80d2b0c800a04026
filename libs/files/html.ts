/**
 * Turns a page into Markdown for searching: headings, paragraphs, lists, tables and code. It leaves out what a site
 * repeats on each page, and the targets of links. The browser's own parser is not used, because the console's Content
 * Security Policy forbids it.
 */
import { DomUtils, ElementType, parseDocument } from 'htmlparser2';
import { codeBlock, collapsed, escaped, heading } from './markdown.ts';

type Node = ReturnType<typeof parseDocument>['children'][number];
type Element = Extract<Node, { attribs: unknown }>;

/** `level` is set for a heading. */
interface Block {
  readonly text: string;
  readonly level?: number;
}

const wordsOf = (list: string): ReadonlySet<string> => new Set(list.trim().split(/\s+/));

const skippedTags = wordsOf('title desc script style noscript template nav canvas iframe object audio video');
const skippedRoles = wordsOf('navigation banner contentinfo search doc-toc doc-index');
/** The classes and ids with which DocBook, Sphinx, Texinfo, MediaWiki and others mark their navigation. */
const skippedNames = wordsOf(`
  navheader navfooter navbar navigation nav-panel breadcrumb breadcrumbs toc table-of-contents toctree-wrapper indexdiv
  sphinxsidebar headerlink id_link hash-link skip-link mw-editsection`);
/** The title of such a box is no heading: the text after the box does not belong to it. */
const boxNames = wordsOf('note tip warning caution important admonition sidebar');
const blockTags = wordsOf(`
  address article aside blockquote body button caption center dd details dialog div dl dt fieldset figcaption figure
  footer form h1 h2 h3 h4 h5 h6 header hr legend li main ol option p pre section summary table td text textarea th tr
  ul`);

/** The encoding that the page declares. Otherwise UTF-8 if the bytes are valid in it, or else that of old pages. */
export function encodingOfHtml(bytes: Uint8Array): string {
  const head = String.fromCharCode(...bytes.subarray(0, 4096));
  const [, declared] = /<(?:meta\s[^>]*charset|\?xml\s[^>]*encoding)\s*=\s*["']?([\w:.-]+)/i.exec(head) ?? [];
  // A declaration that is readable as ASCII is not in UTF-16, whatever it says.
  if (declared !== undefined && isEncoding(declared) && !/^utf-?16/i.test(declared)) return declared;
  return new TextDecoder().decode(bytes).includes('\uFFFD') ? 'windows-1252' : 'utf-8';
}

function isEncoding(label: string): boolean {
  try {
    return new TextDecoder(label).encoding !== '';
  } catch {
    return false;
  }
}

export function readHtml(html: string): { text: string; title?: string } {
  const page = parseDocument(html, { recognizeSelfClosing: true });
  const title = collapsed(textOf(DomUtils.findOne(isTitle, page.children)?.children ?? []));
  const main = DomUtils.findOne(
    ({ name, attribs }) => (name === 'main' || attribs['role'] === 'main') && !('hidden' in attribs),
    page.children,
  );
  const blocks = blocksOf(main?.children ?? page.children);
  // Without a top heading, a section such as "Options" would not say what it belongs to.
  if (title !== '' && blocks.length > 0 && !blocks.some(({ level }) => level === 1)) {
    const repeated = blocks.findIndex(({ level, text }) => level !== undefined && text === title);
    if (repeated >= 0) blocks.splice(repeated, 1);
    blocks.unshift({ level: 1, text: title });
  }
  return {
    text: blocks.map(({ level, text }) => (level === undefined ? text : heading(level, text))).join('\n\n'),
    title: title || undefined,
  };
}

const isElement = (node: Node): node is Element => 'attribs' in node;
const isTitle = (element: Element): boolean =>
  element.name === 'title' && !isInside(element, ({ name }) => name === 'svg');
const isHeading = ({ name }: Element): boolean => /^h[1-6]$/.test(name);
const classesOf = ({ attribs }: Element): string[] => attribs['class']?.toLowerCase().split(/\s+/) ?? [];
const isBox = (element: Element): boolean =>
  element.name === 'div' && classesOf(element).some((name) => boxNames.has(name));

function isInside({ parent }: Element, test: (ancestor: Element) => boolean): boolean {
  return parent !== null && isElement(parent) && (test(parent) || isInside(parent, test));
}

function isSkipped(element: Element): boolean {
  const { name, attribs, children } = element;
  if (skippedTags.has(name) || skippedRoles.has(attribs['role'] ?? '') || 'hidden' in attribs) return true;
  if (name === 'dialog' && !('open' in attribs)) return true;
  // The classes of these two describe the layout of the page, and a section's id is made from its heading.
  if (name === 'html' || name === 'body') return false;
  if (classesOf(element).some((word) => skippedNames.has(word))) return true;
  if (!isHeading(element) && skippedNames.has(attribs['id']?.toLowerCase() ?? ''))
    return DomUtils.findOne(isProse, children) === null;
  if (name === 'header' || name === 'footer')
    return (
      !isInside(element, (ancestor) => /^(article|main|section)$/.test(ancestor.name)) &&
      DomUtils.findOne((inner) => inner.name === 'h1', children) === null
    );
  return /^(ul|ol|dl|table)$/.test(name) && isMenu(element);
}

const isProse = ({ name, children }: Element): boolean => name === 'p' && textOf(children).length > 40;

/** The number of characters that are no white space. */
const signsIn = (nodes: Node[]): number => DomUtils.textContent(nodes).replaceAll(/\s+/g, '').length;

/** Whether all text of the element is in links to the same site. */
function isMenu({ children }: Element): boolean {
  const isLocalLink = ({ name, attribs }: Element): boolean =>
    name === 'a' && /^(?![a-z]+:|\/\/)./i.test(attribs['href'] ?? '');
  const links = DomUtils.findAll(isLocalLink, children);
  return links.length >= 2 && signsIn(links) >= signsIn(children);
}

/** The text with its white space. `apart` is put around each block. */
function textOf(nodes: readonly Node[], apart = ' '): string {
  const parts = nodes.map((node) => {
    if (node.type === ElementType.Text) return node.data;
    if (!isElement(node) || isSkipped(node)) return '';
    if (node.name === 'br') return '\n';
    const text = textOf(node.children, apart);
    return blockTags.has(node.name) ? apart + text + apart : text;
  });
  return parts.join('');
}

function blocksOf(nodes: readonly Node[]): Block[] {
  const blocks: Block[] = [];
  let words = '';
  const endParagraph = (): void => {
    const text = collapsed(words);
    if (text !== '') blocks.push({ text: escaped(text) });
    words = '';
  };
  const visit = (node: Node): void => {
    if (node.type === ElementType.Text) words += node.data;
    if (!isElement(node) || isSkipped(node)) return;
    if (node.name === 'br') words += ' ';
    if (!blockTags.has(node.name)) return node.children.forEach(visit);
    endParagraph();
    for (const block of blocksOfElement(node)) blocks.push(block);
  };
  nodes.forEach(visit);
  endParagraph();
  return blocks;
}

function blocksOfElement(element: Element): Block[] {
  const { name, children } = element;
  if (isHeading(element) && !isInside(element, isBox)) {
    const text = collapsed(textOf(children));
    return text === '' ? [] : [{ text, level: Number(name[1]) }];
  }
  if (name === 'pre') {
    const code = textOf(children, '')
      .replaceAll(/[\f\0]/g, '')
      .replace(/^\s*\n/, '')
      .trimEnd();
    return code === '' ? [] : [{ text: codeBlock(code) }];
  }
  const table = name === 'table' ? tableOf(element) : undefined;
  if (table !== undefined) return table;
  const blocks = blocksOf(children);
  const [first] = blocks;
  // Lists are not indented, so that a passage can begin anywhere in them.
  if (name === 'li' && first !== undefined && first.level === undefined && !/^(```|\||- )/.test(first.text))
    blocks[0] = { text: `${markerOf(element)} ${first.text}` };
  return blocks;
}

function markerOf(item: Element): string {
  const { parent } = item;
  if (parent === null || !isElement(parent) || parent.name !== 'ol') return '-';
  return `${parent.children.filter(isElement).indexOf(item) + 1}.`;
}

/** Returns undefined for a table that only lays out the page, or that has text outside of its rows. */
function tableOf({ children }: Element): Block[] | undefined {
  const isLayout = (inner: Element): boolean => isHeading(inner) || inner.name === 'table';
  if (DomUtils.findOne(isLayout, children) !== null) return undefined;
  const cellText = (cell: Element): string => escaped(collapsed(textOf(cell.children)));
  const elements = DomUtils.findAll(({ name }) => name === 'tr', children).map((row) =>
    row.children.filter(isElement),
  );
  const captions = DomUtils.findAll(({ name }) => name === 'caption', children);
  if (signsIn([...captions, ...elements.flat()]) !== signsIn(children)) return undefined;
  const rows = elements.map((cells) => cells.map(cellText));
  const width = rows.reduce((most, cells) => Math.max(most, cells.length), 0);
  if (width < 2 || rows.length < 2) return undefined;
  const line = (cell: (at: number) => string): string =>
    `| ${Array.from({ length: width }, (_, at) => cell(at)).join(' | ')} |`;
  const [header, ...body] = rows.map((cells) => line((at) => cells[at] ?? ''));
  return [...blocksOf(captions), { text: [header, line(() => '---'), ...body].join('\n') }];
}
