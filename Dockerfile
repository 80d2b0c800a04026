# One image for the gateway, the replicators and every other command: `docker run <image> status`. The bases are
# arguments, so that a mirror, a hardened image or one made without any registry can be used:
# docker build --build-arg NODE_IMAGE=… .
ARG NODE_IMAGE=node:26-bookworm-slim
# Backups and attach need its pg_dump, which must be at least as new as the nodes. A trial restore needs its server and
# pgvector.
ARG POSTGRES_IMAGE=pgvector/pgvector:pg18

FROM ${NODE_IMAGE} AS manifest
WORKDIR /app
COPY package.json package-lock.json .npmrc ./

# Nothing that is needed here or at run time comes from an install script, so none gets to run.
FROM manifest AS modules
RUN npm ci --omit=dev --ignore-scripts && npm sbom --omit=dev --package-lock-only --sbom-format=cyclonedx > sbom.json
# Node needs this library, which the image of Postgres may lack.
RUN cp --dereference /usr/lib/*/libatomic.so.1 .

FROM manifest AS build
RUN npm ci --ignore-scripts
COPY tsconfig.json tsconfig.build.json ./
COPY libs libs
COPY apps apps
COPY scripts/bundle.mjs scripts/bundle-console.mjs scripts/licenses.mjs scripts/
RUN npx tsc -p tsconfig.build.json && node scripts/bundle.mjs && node scripts/bundle-console.mjs
RUN rm -r dist/libs/testing && find dist -name '*.testing.*' -delete

FROM ${POSTGRES_IMAGE}
COPY --from=manifest /usr/local/bin/node /usr/local/bin/node
COPY --from=modules /app/libatomic.so.1 /usr/lib/
RUN useradd --uid 1000 --create-home node \
 && install --directory --owner node --mode 700 /var/backups/pgquorum /var/lib/pgquorum \
 && ln -s /app/scripts/run.mjs /usr/local/bin/pgquorum \
 && ln -s "$(dirname "$(readlink -f "$(command -v postgres)")")" /usr/local/postgres-bin
ENV NODE_ENV=production PGQUORUM_PG_BIN=/usr/local/postgres-bin PGQUORUM_DATA_DIR=/var/lib/pgquorum
WORKDIR /app
COPY package.json LICENSE ./
COPY scripts/run.mjs scripts/prepare.mjs scripts/
COPY --from=modules /app/node_modules node_modules
COPY --from=modules /app/sbom.json ./
COPY migrations migrations
COPY libs/core/proto libs/core/proto
COPY libs/core/src/ddl/changes/script libs/core/src/ddl/changes/script
COPY --from=build /app/dist dist
# Commands read and write pgquorum.yaml in this folder.
WORKDIR /var/lib/pgquorum
USER node
EXPOSE 8080 50051 6432
STOPSIGNAL SIGTERM
ENTRYPOINT ["pgquorum"]
CMD ["gateway"]
