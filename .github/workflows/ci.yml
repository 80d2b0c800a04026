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
    name: ${{ matrix.command || 'guard and static checks' }}
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    strategy:
      fail-fast: false
      matrix:
        # The six parts together have every test file.
        command:
          - ''
          - npm run test:all -- --part=1/6
          - npm run test:all -- --part=2/6
          - npm run test:all -- --part=3/6
          - npm run test:all -- --part=4/6
          - npm run test:all -- --part=5/6
          - npm run test:all -- --part=6/6
          - PGQUORUM_TEST_LOG=kafka npm test guarantees/chaos
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - uses: actions/setup-java@v4
        with:
          distribution: temurin
          java-version: 25
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - uses: actions/setup-go@v5
        with:
          go-version: '1.27'
          cache: false
      # The script takes what Ubuntu does not have from conda-forge: grpcurl, Helm and SeaweedFS.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      # As root, the script installs what the tests need. A part fails if a program is missing.
      - run: sudo env "PATH=$PATH" "RUSTUP_HOME=$HOME/.rustup" CI_MINUTES=0 bash .ci/run ${COMMAND:+"$COMMAND"}
        env:
          COMMAND: ${{ matrix.command }}
