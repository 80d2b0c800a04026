/** Message types for code that encodes, decodes or converts messages itself. */
import { join } from 'node:path';
import { protoPackage } from '#api/catalog.ts';
import { projectRoot } from '#core/platform/config/project-root.ts';
import protobuf, { type Root, type Type } from 'protobufjs';
import { readdirSync } from 'node:fs';

export const protoFolder = join(projectRoot, 'libs/core/proto');

/** The files are those of the whole product. A method that no controller serves answers UNIMPLEMENTED. */
export const protoFiles = (): string[] =>
  readdirSync(join(protoFolder, 'pgquorum/v1')).map((file) => `pgquorum/v1/${file}`);

let schema: Root | undefined;

function load(): Root {
  const root = new protobuf.Root();
  root.resolvePath = (_from, file) => join(protoFolder, file);
  root.loadSync(protoFiles()).resolveAll();
  return root;
}

/** The first call reads the files, which takes a few milliseconds. */
export const messageType = (name: 'Receipt' | 'VectorItem'): Type =>
  (schema ??= load()).lookupType(`${protoPackage}.${name}`);

export const requestType = (service: string, method: string): Type =>
  (schema ??= load()).lookupService(`${protoPackage}.${service}`).methods[method]!.resolvedRequestType!;

/** `path` is `<full service name>/<method>`. */
export const requestTypeAt = (path: string): Type =>
  requestType(...(path.slice(protoPackage.length + 1).split('/') as [string, string]));
