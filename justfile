# The commands for contributors. CONTRIBUTING.md explains them, and environment.yml has the tools that they call.

set shell := ["bash", "-euo", "pipefail", "-c"]
set ignore-comments

export PATH := justfile_directory() / "target/tools/bin:" + env("PATH")

sudo := if `id -u` == "0" { "" } else { "sudo" }
clippy := "cargo clippy --quiet --locked"
nextest := "cargo nextest run --locked --workspace --features full"

# The other workspaces are linted in the root's build folder, which already has many of their dependencies.
clippy_of := clippy + " --target-dir target --manifest-path"

# `fresh_store` lists the tests that call it in this file, so that `test` can repeat them on each store.
callers := "target/fresh-store-callers"

# These tests are marked as ignored, because they need a program that `test` builds, a file, or the right to mount.
needs_programs := "test(previous_release) | test(postgres::the_recipe_) | test(the_pool_works_on_sqlx_0_8)"
needs_vectors := if env("TOWER_IDEMPOTENCY_VECTORS", "") != "" { "test(public_vectors)" } else { "none()" }
needs_mounts := `unshare --mount true 2>/dev/null && echo 'test(/::(full_disk|mounts)::/)' || echo 'none()'`

# Lists the commands.
help:
    @just --list --list-submodules --unsorted

# Installs the servers and libraries that the tests need on Debian, and the packages from npm.
setup *apt_options:
    {{ sudo }} apt-get update --quiet=2
    {{ sudo }} apt-get install --no-install-recommends {{ apt_options }} \
        postgresql pgbouncer redis-server mariadb-server-core mariadb-client-core rabbitmq-server \
        curl libfaketime libpq-dev libssl-dev pkg-config
    npm ci --prefix tests --ignore-scripts --no-audit --no-fund
    scripts/fetch-promtool

# Checks the formatting, clippy, rustdoc, the licences, and the code in other languages.
lint: formatting other-languages
    {{ clippy }} --workspace --all-targets --all-features -- -D warnings
    RUSTDOCFLAGS='-D warnings' cargo doc --quiet --locked --workspace --no-deps --all-features
    {{ clippy_of }} tests/libraries/Cargo.toml --lib --bins --tests --examples --features loco-rs -- -D warnings
    {{ clippy_of }} tests/libraries/Cargo.toml --package benches --package fuzz \
        --no-default-features --features growth,instructions --ignore-rust-version -- -D warnings
    {{ clippy_of }} benches/peers/Cargo.toml -- -D warnings
    cargo deny --locked check --hide-inclusion-graph bans licenses sources
    # cargo-deny has checked that the root takes all crates from crates.io.
    ! grep '^source = ' {tests/libraries,benches/peers}/Cargo.lock | grep -v 'registry+https://github.com/rust-lang/crates.io-index'

# Runs the tests on every store, with other libraries, and beside the previous release. The profile `ci` omits the slowest.
test profile="default":
    mkdir -p target && : >{{ callers }}
    TOWER_IDEMPOTENCY_FRESH_STORE_CALLERS=$PWD/{{ callers }} {{ nextest }} --profile {{ profile }}
    cargo test --quiet --locked --workspace --features full --doc
    for store in {{ if profile == "ci" { "wrapped postgres" } else { "wrapped sqlite redis mysql postgres" } }}; do \
        TOWER_IDEMPOTENCY_TEST_STORE=$store {{ nextest }} --test behaviour -- --exact $(sort -u {{ callers }}); \
    done
    cargo test --quiet --locked --no-fail-fast --manifest-path tests/libraries/Cargo.toml
    scripts/build-previous-release
    {{ nextest }} --profile {{ profile }} --run-ignored only --filterset '{{ needs_programs }} | {{ needs_vectors }} | {{ needs_mounts }}'

# Runs the checks of a release. `just release-check PART` runs one part.
mod release-check '.ci/release-check.just'

[private]
formatting:
    cargo fmt --all --check
    cargo fmt --all --check --manifest-path tests/libraries/Cargo.toml
    cargo fmt --all --check --manifest-path benches/peers/Cargo.toml
    # No manifest names the recipes, and that for tonic 0.12 is a fragment.
    find examples/recipes tests/libraries/recipes/harness -name '*.rs' ! -path examples/recipes/tonic_012.rs \
        -exec rustfmt --check --edition 2024 {} +

[private]
other-languages:
    shellcheck --severity warning .ci/run scripts/*
    actionlint
    ruff check --quiet --no-cache tests/clients benches/build
    ruff format --quiet --no-cache --check tests/clients benches/build
    mypy --strict --cache-dir /dev/null benches/build
    tests/node_modules/.bin/oxlint --deny-warnings examples/payments/page tests/page tests/clients
    tests/node_modules/.bin/tsc --allowJs --checkJs --noEmit --strict --target es2024 --types '' examples/payments/page/*.js
    promtool check rules --lint-fatal examples/alerts.yml
    promtool test rules tests/alerts/rules.yml
