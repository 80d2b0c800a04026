/**
 * Says why a table is local. Every command of the command line loads these texts, so this file imports nothing. Pure.
 */
export const localReasons = [
  'no_key',
  'unlogged',
  'materialized',
  'foreign',
  'extension',
  'not_attached',
] as const;
export type LocalReason = (typeof localReasons)[number];

export const localReasonTexts: Readonly<Record<LocalReason, string>> = {
  no_key: 'no primary key',
  unlogged: 'unlogged',
  materialized: 'a materialized view: refresh it on each node',
  foreign: 'a foreign table: create it on each node that needs it',
  extension: 'part of an extension',
  not_attached: 'excluded, made later, or the records of a migration tool',
};
