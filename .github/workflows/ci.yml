name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-node@v4
        with:
          node-version: 20
      # The script takes what Ubuntu does not have from conda-forge: grpcurl, Helm and SeaweedFS.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      # As root, the script installs what the tests need. Its end lists any test that was skipped.
      - run: sudo env "PATH=$PATH" bash .ci/run
