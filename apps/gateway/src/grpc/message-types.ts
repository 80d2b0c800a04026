/** Message types for code that encodes or decodes messages itself, outside the request or answer of a call. */
import { join } from 'node:path';
import protobuf, { type Root, type Type } from 'protobufjs';
import { projectRoot } from '#core/platform/config/project-root.ts';

export const protoFolder = join(projectRoot, 'libs/core/proto');

let schema: Root | undefined;

function vectorSchema(): Root {
  const root = new protobuf.Root();
  root.resolvePath = (_from, file) => join(protoFolder, file);
  return root.loadSync('pgquorum/v1/vectors.proto');
}

/** The first call reads the files, which takes a few milliseconds. */
export const messageType = (name: 'Receipt' | 'VectorItem'): Type =>
  (schema ??= vectorSchema()).lookupType(`pgquorum.v1.${name}`);
