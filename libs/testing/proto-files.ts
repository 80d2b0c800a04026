/** The .proto files, as a client reads them. All test files of a worker share this module, so they are read once. */
import { join } from 'node:path';
import type grpc from '@grpc/grpc-js';
import { loadSync } from '@grpc/proto-loader';
import protobuf from 'protobufjs';
import { protoFileOf, services } from '#api/catalog.ts';
import { projectRoot } from '#core/platform/config/project-root.ts';

const folder = join(projectRoot, 'libs/core/proto');

export const definition = loadSync(services.map(protoFileOf), {
  includeDirs: [folder],
  longs: String,
  defaults: true,
}) as unknown as Record<string, grpc.ServiceDefinition>;

export const messages = new protobuf.Root();
messages.resolvePath = (_from, file) => join(folder, file);
messages.loadSync('pgquorum/v1/vectors.proto');
