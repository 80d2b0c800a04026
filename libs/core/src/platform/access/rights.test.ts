import { createHash } from 'node:crypto';
import { describe, expect, test } from '@jest/globals';
import { keysMistake, parseApiKey } from './api-key.ts';
import { allCapabilities, GrantMistake, parseRights, Rights, rightsOfClaim } from './rights.ts';

const rights = parseRights;
const hex = (key: string): string => createHash('sha256').update(key).digest('hex');

describe('grants', () => {
  test('hold for the collections that they name, and for no others', () => {
    const granted = rights('vectors:read+vectors:write@docs+notes_*;vectors:read@other;cluster:read');
    expect(granted.has('vectors:write', 'docs')).toBe(true);
    expect(granted.has('vectors:write', 'notes_2024')).toBe(true);
    expect(granted.has('vectors:read', 'other')).toBe(true);
    expect(granted.has('vectors:write', 'other')).toBe(false);
    expect(granted.has('vectors:read', 'docs2')).toBe(false);
    expect(granted.has('vectors:read', 'notes')).toBe(false);
    expect(granted.has('vectors:read', '')).toBe(false);
    expect(granted.has('collections:admin', 'docs')).toBe(false);
    expect(granted.has('cluster:read')).toBe(true);
    expect(granted.has('topology:read')).toBe(false);
    expect([granted.knows('docs'), granted.knows('else')]).toEqual([true, false]);
  });

  test('for some collections are none for all of them', () => {
    expect(rights('vectors:read@docs').has('vectors:read')).toBe(false);
    expect(rights('vectors:read').has('vectors:read')).toBe(true);
    expect(rights('vectors:read').has('vectors:read', 'docs')).toBe(true);
  });

  test('with a star are all capabilities, with collections only those of collections', () => {
    expect(allCapabilities.every((capability) => rights('*').has(capability, 'docs'))).toBe(true);
    expect(rights('*@docs').has('collections:admin', 'docs')).toBe(true);
    expect(rights('*@docs').has('cluster:read', 'docs')).toBe(false);
    expect(rights('*@*').has('vectors:read', 'docs')).toBe(true);
    expect(allCapabilities.some((capability) => Rights.none.has(capability, 'docs'))).toBe(false);
  });

  test.each([
    '',
    'read',
    'vectors:read;',
    'vectors:read@',
    'vectors:read@Docs',
    'vectors:read@a*b',
    'vectors:read@docs@notes',
    'vectors:read+@docs',
    'cluster:read@docs',
    'vectors:read@docs,notes',
  ])('are refused when they are like %j', (text) => {
    expect(() => parseRights(text)).toThrow(GrantMistake);
  });
});

describe('an API key', () => {
  test('as it is may do everything, and is known by the beginning of its digest', () => {
    const { principal, digest, rights: all } = parseApiKey('the-key');
    expect(principal).toBe(`key:sha256:${hex('the-key').slice(0, 16)}`);
    expect(digest.toString('hex')).toBe(hex('the-key'));
    expect(all.has('cluster:admin')).toBe(true);
  });

  test('as a digest has a name, and the grants that follow or all', () => {
    const key = parseApiKey(`reader=sha256:${hex('r')}:vectors:read@docs`);
    expect(key.principal).toBe('key:reader');
    expect(key.rights.has('vectors:read', 'docs')).toBe(true);
    expect(key.rights.has('vectors:write', 'docs')).toBe(false);
    expect(parseApiKey(`ops=sha256:${hex('o')}`).rights.has('cluster:admin')).toBe(true);
  });

  test('that looks like a digest and is none is a mistake, which does not repeat it', () => {
    for (const entry of [
      'secret=sha256:secret',
      `Secret=sha256:${hex('k')}`,
      `secret=sha256:${hex('k').toUpperCase()}`,
      `secret=sha256:${hex('k')}:secret`,
      `secret=sha256:${hex('k')}:`,
    ]) {
      const mistake = keysMistake(['a', entry]);
      expect(mistake).toMatch(/^entry 2: /);
      expect(mistake).not.toMatch(/secret/i);
    }
  });

  test('is listed once', () => {
    expect(keysMistake(['a', 'b', `c=sha256:${hex('c')}`])).toBeNull();
    expect(keysMistake(['a', 'a'])).toMatch(/^entry 2/);
    expect(keysMistake(['a', `a=sha256:${hex('a')}`])).toMatch(/^entry 2/);
    expect(keysMistake([`a=sha256:${hex('a')}`, `a=sha256:${hex('b')}`])).toMatch(/^entry 2/);
  });
});

describe('a claim', () => {
  test.each([
    ['vectors:read@docs;cluster:read'],
    [['vectors:read@docs', 'cluster:read']],
    [[' vectors:read@docs', 'cluster:read;topology:read']],
  ])('is a text or a list of texts: %j', (claim) => {
    const found = rightsOfClaim(claim);
    expect(found.has('vectors:read', 'docs')).toBe(true);
    expect(found.has('vectors:read', 'notes')).toBe(false);
    expect(found.has('cluster:read')).toBe(true);
  });

  test('is an object of capabilities and collections', () => {
    const found = rightsOfClaim({ capabilities: ['vectors:write'], collections: ['docs'] });
    expect([found.has('vectors:write', 'docs'), found.has('vectors:write')]).toEqual([true, false]);
    expect(rightsOfClaim({ capabilities: ['cluster:admin'] }).has('cluster:admin')).toBe(true);
  });

  test('that is missing gives nothing, and one that can not be read is refused', () => {
    expect(rightsOfClaim(undefined).has('vectors:read', 'docs')).toBe(false);
    for (const claim of [
      7,
      [7],
      { capabilities: 'vectors:read' },
      { capabilities: ['vectors:read'], collection: ['docs'] },
      { capabilities: [] },
      { capabilities: ['vectors:read'], collections: [] },
      'vectors',
    ])
      expect(() => rightsOfClaim(claim)).toThrow(GrantMistake);
  });
});

describe('a tenant', () => {
  test.each([
    ['*;tenant=acme'],
    [['tenant=acme', '*', ' tenant=acme']],
    [{ capabilities: ['*'], tenant: 'acme' }],
  ])('takes away the capabilities that are about all tenants: %j', (claim) => {
    const found = rightsOfClaim(claim);
    expect(found.tenant).toBe('acme');
    expect(allCapabilities.filter((capability) => found.has(capability, 'docs'))).toEqual([
      'vectors:read',
      'vectors:write',
      'conflicts:write',
      'topology:read',
    ]);
  });

  test('gives no rights by itself, and keeps those of single collections', () => {
    expect(rights('tenant=acme').knows('docs')).toBe(false);
    const granted = parseApiKey(`a=sha256:${hex('a')}:*@docs;tenant=ann@example.com`).rights;
    expect([granted.tenant, granted.has('vectors:read', 'docs'), granted.knows('notes')]).toEqual([
      'ann@example.com',
      true,
      false,
    ]);
    expect(granted.has('collections:admin', 'docs')).toBe(false);
  });

  test.each([
    ['*;tenant='],
    ['*;tenant=a/b'],
    ['*;tenant=a"'],
    ['*;tenant=a;tenant=b'],
    ['*;tenants=a'],
    [{ capabilities: ['*'], tenant: null }],
    [{ capabilities: ['*'], tenant: ['a'] }],
  ])('that cannot be read is refused, and never means all tenants: %j', (claim) => {
    expect(() => rightsOfClaim(claim)).toThrow(GrantMistake);
  });
});
