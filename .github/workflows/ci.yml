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

# Most jobs run on Debian, where `just setup` installs the servers. The version of Rust is fixed, because each release
# of clippy brings new warnings. `--init` collects the servers that the tests kill, and some tests mount a disk.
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

  just:
    name: just ${{ matrix.command }}
    runs-on: ubuntu-latest
    timeout-minutes: 75
    container:
      image: rust:1.95-bookworm
      options: --init --cap-add SYS_ADMIN --security-opt apparmor=unconfined
    strategy:
      fail-fast: false
      matrix:
        command:
          - lint
          - test
          - release-check ignored
          - release-check thorough
          - release-check features
          - release-check package
          - release-check servers
          - release-check versions
    steps:
      - uses: actions/checkout@v6
        with:
          # The tests build the previous release, and clone the repository. 0 fetches the whole history.
          fetch-depth: 0
      # The public vectors of RFC 8785 are not part of this repository.
      - uses: actions/checkout@v6
        with:
          repository: cyberphone/json-canonicalization
          ref: 19d51d7fe467d4706a3ff08adf8a748f29fc21e0
          path: target/vectors
      - uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
          generate-run-shell: false
      - run: |
          micromamba create --yes --file environment.yml --prefix "$PWD/target/environment"
          echo "$PWD/target/environment/bin" >>"$GITHUB_PATH"
      - run: |
          # The checkout belongs to another user than that of the container.
          git config --global --add safe.directory '*'
          rustup component add clippy rustfmt
          mv target/vectors/testdata target/vectors/jcs
          just setup --yes
          just release-check setup --yes
      - run: TOWER_IDEMPOTENCY_VECTORS=$PWD/target/vectors just ${{ matrix.command }}
      # A push that changes the list of versions is a release.
      - if: matrix.command == 'release-check package' && github.event_name == 'push'
        run: git diff --quiet ${{ github.event.before }} -- tests/releases/versions.txt || just release-check version

  nightly-docs:
    name: docs (nightly, as on docs.rs)
    runs-on: ubuntu-latest
    timeout-minutes: 20
    env:
      RUSTUP_TOOLCHAIN: nightly
      RUSTDOCFLAGS: --cfg docsrs -D warnings
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install nightly --profile default
      - run: cargo doc --locked --no-deps --all-features

  advisories:
    runs-on: ubuntu-latest
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v6
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          command: check advisories
