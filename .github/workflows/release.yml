name: Build a release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  test:
    uses: ./.github/workflows/test.yml

  matrix:
    uses: ./.github/workflows/matrix.yml

  packages:
    name: Source distribution and npm package
    needs: [test, matrix]
    runs-on: ubuntu-24.04
    container: python:3.15-trixie # its GCC supports C23
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      - name: Check that the tag names the version
        run: |
          grep -qx "version = \"${GITHUB_REF_NAME#v}\"" pyproject.toml
          grep -qx "  \"version\": \"${GITHUB_REF_NAME#v}\"," js/package.json
      - run: make release
      # Its wheel fits only this runner's system. The next job builds the portable ones.
      - uses: actions/upload-artifact@v4
        with:
          name: packages
          path: |
            dist/*.tar.gz
            dist/*.tgz

  wheels:
    name: Wheels on ${{ matrix.runner }}
    needs: [test, matrix]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 30
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - name: Build the manylinux and musllinux wheels
        run: pipx run cibuildwheel==4.4.0 --output-dir dist
        env:
          CIBW_BUILD: cp315-* # the stable ABI serves later versions too
          CIBW_TEST_COMMAND: python -c "import tidegate.stream.engine._writes"
          CIBW_TEST_EXTRAS: server
      - uses: actions/upload-artifact@v4
        with:
          name: wheels-${{ matrix.runner }}
          path: dist/*.whl

  pure-wheel:
    name: Wheel without the C extension
    needs: [test, matrix]
    runs-on: macos-15 # setup.py compiles it only on Linux
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - run: python -m pip wheel --no-deps --wheel-dir dist .
      - uses: actions/upload-artifact@v4
        with:
          name: wheel-pure
          path: dist/*.whl
