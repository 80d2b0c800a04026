import type { SettingKit, ValuesOf } from '#core/platform/config/settings.ts';

/** WebAssembly addresses only 4 GiB. */
export const searchMemoryLimitBytes = 3584 * 2 ** 20;

export const settings = ({ setting, integer, MIB, endpointList, modelEndpoint }: SettingKit) => ({
  rerankers: setting(
    'PGQUORUM_RERANKERS',
    endpointList(modelEndpoint),
    undefined,
    'The endpoints that rerank the matches of a search, as JSON: [{"name","url","key","model"}]. Only gateways need ' +
      'them (docs/guides/search.md).',
    { secret: true, isJson: true, isUsual: true },
  ),
  searchMemoryBytesMax: setting(
    'PGQUORUM_SEARCH_MEMORY_BYTES_MAX',
    integer(MIB, searchMemoryLimitBytes),
    256 * MIB,
    'Memory of a gateway for the codes of all collections that it searches (docs/guides/search.md).',
    { unit: 'bytes' },
  ),
});

declare module '#core/platform/config/settings.ts' {
  interface Settings extends ValuesOf<ReturnType<typeof settings>> {}
}
