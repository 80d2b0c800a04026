/** Message types for code that encodes, decodes or converts messages itself. */
import { join } from 'node:path';
import { protoFileOf, protoPackage, services } from '#api/catalog.ts';
import { projectRoot } from '#core/platform/config/project-root.ts';
import protobuf, { type Root, type Type } from 'protobufjs';

export const protoFolder = join(projectRoot, 'libs/core/proto');

let schema: Root | undefined;

function load(): Root {
  const root = new protobuf.Root();
  root.resolvePath = (_from, file) => join(protoFolder, file);
  root.loadSync(services.map(protoFileOf)).resolveAll();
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
