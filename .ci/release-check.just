# The parts of `just release-check`. The GitHub workflow runs each as a job of its own.

set shell := ["bash", "-euo", "pipefail", "-c"]
set ignore-comments
set working-directory := ".."

export PATH := justfile_directory() / "target/tools/bin:" + env("PATH")

sudo := if `id -u` == "0" { "" } else { "sudo" }
nextest := "cargo nextest run --locked --workspace --features full"
hack := "cargo hack clippy --quiet --locked --each-feature"

# Runs the other three commands, and then each part but `setup` and `version`.
all: commands ignored thorough features package servers versions

# Installs what the parts need on Debian, besides that of `just setup`.
setup *apt_options:
    {{ sudo }} apt-get install --no-install-recommends {{ apt_options }} chromium fonts-dejavu-core nginx-light g++
    cargo install --quiet --locked --root target/tools cargo-hack@0.6.48

# Runs the README's test command, `just lint` and `just test`.
commands:
    ulimit -Sn 256 && cargo test --quiet --workspace
    just lint test

# Runs the tests that need a browser, real clients, a new project, PgBouncer 1.21, root or real timeouts.
ignored:
    scripts/with-servers pgbouncer {{ nextest }} --profile ignored --run-ignored only
    node --test --test-reporter=spec tests/page/*.test.mjs

# Runs the randomized tests for longer, the interleavings of threads, and the fuzzer.
thorough:
    TOWER_IDEMPOTENCY_THOROUGH=1 cargo test --quiet --locked --profile simulation --package tests \
        --no-default-features --features long --test simulation
    TOWER_IDEMPOTENCY_THOROUGH=1 {{ nextest }} --profile thorough
    cargo test --quiet --locked --manifest-path tests/libraries/Cargo.toml --test interleavings interleavings
    # cargo-fuzz needs nightly Rust. With `--target`, these flags do not apply to build scripts.
    mkdir -p tests/fuzz/{artifacts,corpus}/semantic
    RUSTFLAGS=$(echo -Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-{level=3,inline-8bit-counters,pc-table}) \
        cargo run --quiet --locked --manifest-path tests/fuzz/Cargo.toml --bin semantic --profile fuzz \
        --target "$(rustc --print host-tuple)" -- tests/fuzz/{corpus,seeds}/semantic \
        -artifact_prefix=tests/fuzz/artifacts/semantic/ -max_total_time=30 -max_len=4096 -timeout=30 -detect_leaks=0 -verbosity=0

# Lints sets of features, and runs the doctests and rustdoc with other features than `just test` and `just lint` do.
features:
    {{ hack }} --package tower-idempotency -- -D warnings
    # Some code needs a database and another feature, such as the extractor of a transaction.
    {{ hack }} --package tower-idempotency --include-features mysql,postgres,redis,sqlite \
        --features axum,cache,cli,client,encryption,memory,metrics-0_24,testing,tracing -- -D warnings
    cargo clippy --quiet --locked --no-default-features --features mysql,postgres,redis,sqlite -- -D warnings
    cargo clippy --quiet --locked --all-targets -- -D warnings
    cargo clippy --quiet --locked --no-default-features --lib --tests --examples -- -D warnings
    # These find any test that uses a driver without its feature.
    cargo clippy --quiet --locked --package tests --tests --no-default-features -- -D warnings
    {{ hack }} --package tests --tests --include-features long,mysql,postgres,redis -- -D warnings
    # Any library in tests/libraries may turn on TLS in sqlx, so no test there shows that `tls-rustls` does.
    cargo tree --locked --features postgres,tls-rustls --edges normal --invert sqlx-core --depth 0 --format '{f}' \
        | grep _tls-rustls-ring-native-roots
    cargo test --quiet --locked --doc
    cargo test --quiet --locked --doc --features actix-web actix
    # docs.rs uses an unstable feature of rustdoc.
    RUSTC_BOOTSTRAP=1 RUSTDOCFLAGS='--cfg docsrs -D warnings' \
        cargo doc --quiet --locked --no-deps --all-features --target-dir target/docsrs

# Tests the package of the last commit outside the checkout, and follows the tutorial with that package and with a git URL.
package:
    #!/usr/bin/env bash
    set -euxo pipefail
    folder=$(mktemp -d)
    trap 'rm -rf "$folder"' EXIT
    git clone --quiet . "$folder/repository"
    cargo package --quiet --locked --manifest-path "$folder/repository/Cargo.toml" --target-dir "$folder/target" --no-verify
    mkdir "$folder/package"
    # Every packaged file has the same old time, so without --touch, cargo could reuse the build of an earlier package.
    tar --extract --touch --strip-components 1 --file "$folder"/target/package/*.crate --directory "$folder/package"
    ls "$folder"/package/{README.md,CHANGELOG.md,LICENSE-MIT,LICENSE-APACHE,examples/axum.rs,docs/guarantees.md}
    cargo test --quiet --locked --lib --manifest-path "$folder/package/Cargo.toml" --target-dir target/package-check
    for source in "--path $folder/package" "--git file://$folder/repository"; do
        TOWER_IDEMPOTENCY_SOURCE=$source {{ nextest }} --run-ignored only examples::tutorial::
    done

# Tests the stores on the newest servers and on older ones. docs/guarantees.md names these versions.
servers: (older "postgres" "postgresql=12") (older "mysql" "mysql-server=8.0") (older "mysql" "mysql-server=8.4")
    scripts/with-servers 'mysql-server>=9.6 postgresql>=18 valkey-server>=9 pgbouncer' \
        {{ nextest }} --profile newest-servers --run-ignored all
    scripts/with-servers 'redis-server>=8' {{ nextest }} --filterset 'binary(backends) & test(redis)'

[private]
older store package:
    scripts/with-servers {{ package }} {{ nextest }} \
        conformance::{stores,receipts}::{{ store }}:: each_mistake_on_{{ store }} commits::{endings,errors,guard,items}::

# Checks the crate with its oldest Rust, with the lowest and the newest dependencies, and for macOS and Windows.
versions:
    scripts/check-versions

# Checks that the package equals that of the last commit in tests/releases/versions.txt. A version names one package.
version:
    git diff --exit-code --stat "$(awk 'END { print $2 }' tests/releases/versions.txt)" -- \
        Cargo.toml Cargo.lock src examples docs ':(glob)*.md' ':(glob)LICENSE-*'
