# What takes too long for every change: the soak, the planted mistakes, the long forms and the benchmarks.
name: Scheduled

on:
  schedule:
    - cron: '17 2 * * 0'
  workflow_dispatch:

permissions:
  contents: read

jobs:
  # Each benchmark and each long form gets a machine of its own. Together they take hours.
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      scripts: ${{ steps.list.outputs.scripts }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - id: list
        run: |
          scripts=$({
            printf '%s\n' soak soak:applications test:mistakes
            basename -s .bench.ts bench/*.bench.ts | sed 's/^/bench -- /'
            git grep -lE 'isLong|workloads/pgbench|seedOr\([^)]|changeLogs\(\[' 'test/*.test.ts' ':!test/soak' |
              sed 's/^/test:long -- /'
          } | jq -cnR '[inputs]')
          echo "scripts=$scripts" >>"$GITHUB_OUTPUT"

  run:
    needs: list
    name: ${{ matrix.script }}
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      max-parallel: 6
      matrix:
        script: ${{ fromJSON(needs.list.outputs.scripts) }}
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
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - if: matrix.script == 'soak:applications'
        run: sudo DEBIAN_FRONTEND=noninteractive apt-get install -y redmine redmine-pgsql
      - if: matrix.script == 'bench -- beside-weaviate'
        run: |
          GOTOOLCHAIN=auto GOBIN="$RUNNER_TEMP" go install github.com/weaviate/weaviate/cmd/weaviate-server@v1.35.2
          echo "BENCH_WEAVIATE_BIN=$RUNNER_TEMP/weaviate-server" >>"$GITHUB_ENV"
      - run: >-
          sudo --preserve-env=BENCH_WEAVIATE_BIN env "PATH=$PATH" "RUSTUP_HOME=$HOME/.rustup"
          bash .ci/run "npm ci && npm run $SCRIPT"
        env:
          SCRIPT: ${{ matrix.script }}
