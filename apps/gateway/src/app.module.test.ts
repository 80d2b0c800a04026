import 'reflect-metadata';
import { loadSync } from '@grpc/proto-loader';
import { expect, test } from '@jest/globals';
import { RequestMethod, type Type } from '@nestjs/common';
import { allOperations, operationCatalog, services } from '#testing/operations.ts';
import { protoFileOf } from '#api/catalog.ts';
import { coreModules } from './app.module.ts';
import { protoFolder } from '#host/gateway/grpc/message-types.ts';
import { features } from '#features/index.ts';
import { loadParts } from '#host/feature.ts';

/** The methods of all controllers. */
const handlers = [
  ...coreModules,
  ...(await loadParts(features, 'gateway')).map(({ FeatureModule }) => FeatureModule),
]
  .flatMap((feature) => Reflect.getMetadata('controllers', feature) as Type[])
  .flatMap(({ prototype }) => Object.getOwnPropertyNames(prototype).map((name) => prototype[name] as object));

test('every route is declared, and every declared route is served once', () => {
  const routes = handlers.flatMap((handler) => {
    const method = Reflect.getMetadata('method', handler) as RequestMethod | undefined;
    return method === undefined
      ? []
      : [[RequestMethod[method], Reflect.getMetadata('path', handler) as string] as const];
  });
  expect(routes.length).toBeGreaterThan(30);
  expect(routes.map((route) => String(operationCatalog.ofRoute(...route)?.id)).toSorted()).toEqual(
    allOperations.map(({ id }) => id).toSorted(),
  );
});

test('every gRPC method is declared, and every declared method is in a .proto file and served once', () => {
  const definition = loadSync(services.map(protoFileOf), { includeDirs: [protoFolder] });
  const methods = Object.entries(definition).flatMap(([service, all]) =>
    'format' in all ? [] : Object.keys(all).map((method) => `${service}/${method}`),
  );
  const served = handlers
    .flatMap(
      (handler) => (Reflect.getMetadata('microservices:pattern', handler) ?? []) as Record<string, string>[],
    )
    .map(({ service, rpc }) => `${service}/${rpc}`);
  const declared = allOperations.flatMap(({ rpc }) => rpc ?? []).toSorted();
  expect(methods.length).toBeGreaterThan(30);
  expect(methods.map((method) => String(operationCatalog.ofMethod(method)?.rpc)).toSorted()).toEqual(
    declared,
  );
  expect(served.toSorted()).toEqual(declared);
});
