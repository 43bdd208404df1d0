name: Matrix

on:
  schedule:
    - cron: "17 3 * * 1"
  workflow_dispatch:
  workflow_call: # from release.yml

permissions:
  contents: read

jobs:
  matrix:
    name: make ${{ matrix.target }}
    runs-on: ubuntu-24.04
    # scripts/bootstrap.sh installs the servers and browsers from Debian. Ubuntu's are snaps.
    container:
      image: python:3.15-trixie
      options: --init --shm-size=2g
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        target: [test-matrix, cover]
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0 # the upgrade tests run earlier releases from the history
          persist-credentials: false
      - name: Let git read a checkout that another user owns
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - name: Install micromamba, for Node and the servers that Debian lacks
        uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Install Go, which builds the nats command
        if: matrix.target == 'test-matrix'
        uses: actions/setup-go@v5
        with:
          go-version: "1.27"
          cache: false
      - run: make ${{ matrix.target }}
