import type { SettingKit, ValuesOf } from '#core/platform/config/settings.ts';

export const settings = ({ setting, endpointList, embedderEndpoint }: SettingKit) => ({
  embedders: setting(
    'PGQUORUM_EMBEDDERS',
    endpointList(embedderEndpoint),
    undefined,
    'The endpoints that embed texts, as JSON: [{"name","url","key","model","maxTokens","batchSize","concurrency"}]. ' +
      'Gateways and replicators need the same names (docs/guides/embedding.md#embedding-texts).',
    { secret: true, isJson: true, isUsual: true },
  ),
});

declare module '#core/platform/config/settings.ts' {
  interface Settings extends ValuesOf<ReturnType<typeof settings>> {}
}
