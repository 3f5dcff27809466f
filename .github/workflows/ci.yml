name: CI

on:
  push:
    branches: [main]
  pull_request:
  # New releases of dependencies, advisories and nightly Rust arrive without a commit.
  schedule:
    - cron: "17 4 * * 1"

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  CARGO_INCREMENTAL: 0

# Most jobs run on Debian, where the scripts install the servers themselves. The version of Rust is fixed, because each
# release of clippy brings new warnings. `--init` collects the servers that the tests kill.
jobs:
  # The README's test command needs no server and no root, so it runs outside a container as the runner's user.
  readme:
    name: cargo test (${{ matrix.system }})
    runs-on: ${{ matrix.system }}
    timeout-minutes: 40
    strategy:
      fail-fast: false
      matrix:
        system: [ubuntu-latest, macos-latest, windows-latest]
    env:
      RUSTUP_TOOLCHAIN: "1.95"
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install 1.95 --profile minimal
      - if: runner.os != 'Windows'
        run: ulimit -Sn 256 && cargo test --workspace
      - if: runner.os == 'Windows'
        run: cargo test --workspace

  test:
    name: test (${{ matrix.dependencies }} dependencies)
    runs-on: ubuntu-latest
    timeout-minutes: 45
    container:
      image: rust:1.95-bookworm
      options: --init
    strategy:
      fail-fast: false
      matrix:
        dependencies: [locked, newest]
    steps:
      - uses: actions/checkout@v6
      - if: matrix.dependencies == 'newest'
        run: cargo update
        env:
          CARGO_RESOLVER_INCOMPATIBLE_RUST_VERSIONS: allow
      - run: scripts/test
      # The public vectors of RFC 8785 are not part of this repository.
      - uses: actions/checkout@v6
        with:
          repository: cyberphone/json-canonicalization
          ref: 19d51d7fe467d4706a3ff08adf8a748f29fc21e0
          path: target/vectors
      - run: |
          mv target/vectors/testdata target/vectors/jcs
          TOWER_IDEMPOTENCY_VECTORS=$PWD/target/vectors scripts/test --ignored public_vectors

  check:
    name: ${{ matrix.group }}
    runs-on: ubuntu-latest
    timeout-minutes: 45
    container:
      image: rust:1.95-bookworm
      options: --init
    strategy:
      fail-fast: false
      matrix:
        group: [lint, licences, features, docs, oldest, models, releases, servers, libraries, long, package, install, stores, systems, lowest, newest]
    steps:
      - uses: actions/checkout@v6
        with:
          # Several groups compare with the previous release, or clone the repository. 0 fetches the whole history.
          fetch-depth: 0
      # The checkout belongs to another user than that of the container.
      - run: git config --global --add safe.directory '*'
      - run: rustup component add clippy rustfmt
      # The script uses it to fetch its tools, the newest servers, and older versions of Rust.
      - uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
          generate-run-shell: false
      # Debian's Node.js is too old for Playwright.
      - if: matrix.group == 'servers' || matrix.group == 'libraries'
        uses: actions/setup-node@v6
        with:
          node-version: 20
      - run: scripts/check ${{ matrix.group }}
      # A push that changes the list of versions is a release.
      - if: matrix.group == 'releases' && github.event_name == 'push'
        run: git diff --quiet ${{ github.event.before }} -- tests/releases/versions.txt || scripts/check-releases --package

  nightly-docs:
    name: docs (nightly, as on docs.rs)
    runs-on: ubuntu-latest
    timeout-minutes: 20
    env:
      RUSTUP_TOOLCHAIN: nightly
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install nightly --profile default
      - run: scripts/check docs

  advisories:
    runs-on: ubuntu-latest
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v6
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          command: check advisories
