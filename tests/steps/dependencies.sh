# shellcheck shell=bash
# The steps that use other dependencies than those of Cargo.lock.

# Sets `app` to a new copy of the README's quick start that does not depend on the lock
# yet. Its lock file begins as a copy of ours, so that most dependencies are compiled already.
new_application() { # NAME [ARGUMENT of cargo add]...
  app=${outside:?}/$1
  mkdir -p "$app/src"
  printf '[package]\nname = "%s"\nedition = "2024"\n' "$1" >"$app/Cargo.toml"
  readme_block toml | grep -v '^tower-redis-lock' >>"$app/Cargo.toml"
  cp Cargo.lock "$app"
  readme_block rust >"$app/src/main.rs"
  [ $# -eq 1 ] || cargo add --quiet --manifest-path "$app/Cargo.toml" "${@:2}"
}

add_lock_and_build() { # [FEATURE]
  cargo add --quiet --manifest-path "$app/Cargo.toml" --path "$PWD" --features "${1:-}"
  cargo build --quiet --manifest-path "$app/Cargo.toml"
}

build_application() { # NAME[-VARIANT] FEATURE [ARGUMENT of cargo add]...
  echo "building $1"
  new_application "$1" "${@:3}"
  cp "tests/applications/${1%%-*}.rs" "$app/src/main.rs"
  cp tests/applications/{service,own_rustls}.rs "$app/src"
  add_lock_and_build "$2"
}

build_own_exporter() {
  build_application own_exporter "" metrics@0.25 metrics-exporter-prometheus@0.19
}

# Sets `app` to a new package with the dependencies of guide/hyper_and_tonic.md.
application_of_the_hyper_page() { # NAME
  app=${outside:?}/$1
  mkdir -p "$app/src"
  printf '[package]\nname = "%s"\nedition = "2024"\n' "$1" >"$app/Cargo.toml"
  first_block guide/hyper_and_tonic.md toml | sed "s|\.\./tower-redis-lock|$PWD|" >>"$app/Cargo.toml"
  cp Cargo.lock "$app"
}

# Follows that page, with the example as the only source file.
copy_of_the_hyper_example() {
  application_of_the_hyper_page hyper_service
  cp examples/hyper.rs "$app/src/main.rs"
  cargo rustc --quiet --manifest-path "$app/Cargo.toml" -- -D warnings
  cargo tree --manifest-path "$app/Cargo.toml" --prefix none >"$app/crates"
  grep -q '^hyper ' "$app/crates"
  if grep '^axum' "$app/crates"; then
    echo "the hyper example compiles axum" >&2
    return 1
  fi
  python3 tests/steps/transfer_with_hyper.py "$outside/target/debug/hyper_service"
}

step_applications() {
  build_outside
  echo "building the hyper example"
  copy_of_the_hyper_example
  echo "building the quick start, with an old lock file"
  new_application old_lock_file
  cargo update --quiet --manifest-path "$app/Cargo.toml" http-body --precise 1.0.1
  add_lock_and_build prometheus
  python3 tests/steps/lock_an_order.py "$outside/target/debug/old_lock_file"

  build_own_exporter
  build_application own_counters prometheus metrics@0.25 metrics-exporter-prometheus@0.19
  build_application own_counters-0_24 prometheus metrics@0.24 metrics-exporter-prometheus@0.19 --no-default-features
  build_application own_exporter-0_24 "" metrics@0.24 metrics-exporter-prometheus@0.19 --no-default-features
  build_application own_listener "" metrics@0.24 metrics-exporter-prometheus@0.18 --no-default-features \
    --features metrics-exporter-prometheus@0.18/http-listener
  build_application own_aws_lc tls-rustls-aws-lc rustls@0.23
  build_application own_ring tls-rustls-ring rustls@0.23 --no-default-features --features ring,std
  build_application both_providers tls-rustls-ring rustls@0.23 redis@1 --features redis@1/tokio-rustls-comp
  build_application own_native_tls tls-rustls-ring redis@1 --features tokio-native-tls-comp
  python3 tests/steps/applications.py "$outside/target/debug"
}

step_own_exporter() {
  build_outside
  build_own_exporter
  # This case starts the program, puts load on it, and fails if an open panel of the overview is empty.
  RECIPES=$outside/target/debug/own_exporter tests/dashboards/incidents/run.py own-builder
}

# The versions in a lock file are the same for all features, so two builds are enough. The second
# one has the code that `axum` and `tls-rustls-aws-lc` replace, and few features of the dependencies.
check_features() { # lowest | newest
  echo "$1 versions, with all features"
  cargo check --quiet --locked --all-features
  echo "$1 versions, with tls-rustls-ring alone"
  cargo check --quiet --locked --no-default-features --features tls-rustls-ring
}

# src/telemetry/recorder/versions.rs relies on the memory layout of `metrics`, which a type check
# does not cover. Unit tests need the development dependencies, so this uses the whole manifest.
test_recorder_detection() {
  copy_checkout_outside newest-metrics
  CARGO_RESOLVER_INCOMPATIBLE_RUST_VERSIONS=allow cargo update --quiet metrics@0.24 metrics@0.25
  grep -A1 '^name = "metrics"$' Cargo.lock
  run_tests "$(test_program --lib)" telemetry::recorder::versions::
}

step_requirements() {
  (test_recorder_detection)
  build_outside
  cp -rp src guide reference README.md "$outside"
  # The library alone: the dependencies of tests and other packages would raise the lowest versions.
  sed '/^\[workspace\]/,/^$/d; /dev-dependencies\]/,/^$/d; /^\[\[/,/^$/d; /^\[profile.release/,/^$/d' \
    Cargo.toml >"$outside/Cargo.toml"
  cd "$outside" || exit
  # Stable versions of Cargo accept the option with this variable.
  RUSTC_BOOTSTRAP=1 cargo -Zdirect-minimal-versions generate-lockfile --quiet
  cargo metadata --quiet --locked --all-features --format-version 1 | python3 "$OLDPWD/tests/steps/lowest_versions.py"
  check_features lowest
  # Also those that need a newer Rust than the crate does.
  CARGO_RESOLVER_INCOMPATIBLE_RUST_VERSIONS=allow cargo generate-lockfile --quiet
  check_features newest
}
