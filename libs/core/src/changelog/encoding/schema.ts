/**
 * Reads the schema of the change log from the .proto file of the project. Consumers and the gRPC server use the same
 * file.
 */
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import protobuf, { type Root, type Type } from 'protobufjs';
import { projectRoot } from '../../platform/config/project-root.ts';
import { ChangeCodec } from './codec.ts';

export const changeProtoFile = join(projectRoot, 'libs/core/proto/pgquorum/v1/change.proto');

let codec: ChangeCodec | undefined;
let schema: Root | undefined;

const changeSchema = (): Root => (schema ??= protobuf.parse(readFileSync(changeProtoFile, 'utf8')).root);

/** The codec of this process. Parsing the schema takes a few milliseconds, so it is done only once. */
export const changeCodec = (): ChangeCodec => (codec ??= new ChangeCodec(changeSchema()));

/** The type `pgquorum.v1.Change` as consumers see it. */
export const changeType = (): Type => changeSchema().lookupType('pgquorum.v1.Change');
