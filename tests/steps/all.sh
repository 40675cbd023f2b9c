# shellcheck shell=bash
# The steps of tests/run.sh. Each runs in a subshell with `set -e`, in the root of the repository.

# Selects the library and the tool. Built together, the tool reuses the dependencies of the library's tests.
# They use ring, because aws-lc is slow to build. The step `tool` tries the tool's default.
with_tool=(--package tower-redis-lock --package tower-redis-lock-cli --no-default-features
  --features tower-redis-lock-cli/tls-rustls-ring)

source tests/steps/tools.sh
source tests/steps/tests.sh
source tests/steps/outside.sh
source tests/steps/dependencies.sh
source tests/steps/pages.sh

install_programs_for() { # STEP...
  local step programs=() redis=(redis-server=redis-server redis-cli=redis-tools)
  for step in "$@"; do
    case $step in
      tests | timing | versions)
        programs+=("${redis[@]}" curl=curl nutcracker=nutcracker haproxy=haproxy nginx=nginx lua5.4=lua5.4)
        [ "$step" != tests ] || programs+=(promtool=prometheus)
        [ "$(uname)" != Linux ] || programs+=(faketime=faketime script=bsdutils)
        ;;
      chaos | portable-clock) programs+=("${redis[@]}") ;;
      members) programs+=("${redis[@]}" pg_virtualenv=postgresql prometheus=prometheus python3=python3) ;;
      dashboards | incidents)
        programs+=("${redis[@]}" prometheus=prometheus python3=python3 jq=jq curl=curl)
        [ "$step" != dashboards ] || programs+=(prometheus-alertmanager=prometheus-alertmanager)
        ;;
      package | tool | upgrade) programs+=("${redis[@]}" git=git openssl=openssl python3=python3) ;;
      applications | own-exporter)
        programs+=("${redis[@]}" openssl=openssl prometheus=prometheus python3=python3)
        programs+=(pkg-config=pkg-config /usr/include/openssl/ssl.h=libssl-dev)
        ;;
      pages) programs+=(git=git proot=proot) ;;
      links | requirements) programs+=(python3=python3) ;;
      scripts | licences) programs+=(git=git) ;;
    esac
    case $step in
      dashboards | versions | scripts | licences) has_micromamba "the step '$step' will fail" ;;
    esac
  done
  [ ${#programs[@]} -eq 0 ] || tests/install.sh "${programs[@]}"
}

step_format() {
  cargo fmt --all --check
  rustfmt --edition 2024 --check tests/applications/*.rs
}

step_lints() {
  cargo clippy --locked --all-targets "${with_tool[@]}" -- -D warnings
}

step_versions() {
  local program server folder status=0
  program=$(test_program --test=servers)
  for server in redis-server=6.2.6 redis-server=8.8.0 valkey-server=9.1.0; do
    folder=$(from_conda_forge "$server")
    export REDIS_SERVER=$folder/${server%=*}
    "$REDIS_SERVER" --version
    run_tests "$program" \
      store::redis_resp3 store::cluster store::failover::demoted store::versions stored_format \
      store::proxies::hash store::proxies::job store::proxies::check_with \
      store::sentinels::planned_failover guide::persistence \
      store::writable_replica::check_fails store::writable_replica::direct_url \
      store::without_check::unsafe_server store::without_check::safe_server || status=1
  done
  # Kvrocks has no watch, no users and no Sentinel.
  folder=$(from_conda_forge kvrocks=2.14)
  export REDIS_SERVER=$folder/kvrocks
  "$REDIS_SERVER" --version
  run_tests "$program" --skip=a_watch_returns_the_owner \
    store::redis_resp3 store::fencing stored_format order::across_processes::offer || status=1
  return "$status"
}

step_interleavings() {
  export RUSTC_WORKSPACE_WRAPPER=$PWD/tests/steps/with-shuttle.sh
  run_tests "$(test_program --lib)" interleavings
}

step_portable_clock() {
  export RUSTC_WORKSPACE_WRAPPER=$PWD/tests/steps/with-portable-clock.sh
  cargo test --no-run --lib --test portable_clock
  run_tests "$(test_program --lib)" ::
  run_tests "$(test_program --test portable_clock)" runtimes:: runtimes_on_redis:: over_tcp::
}

# Clippy as the compiler lints and builds in one pass, so the dependencies are compiled once.
cargo_with_lints() {
  RUSTC_WORKSPACE_WRAPPER=clippy-driver CLIPPY_ARGS=-Dwarnings cargo "$@" --locked --all-targets
}

# The steps `tests`, `lints` and `model` check the excluded packages.
cargo_for_members() {
  cargo_with_lints "$@" --workspace --exclude={tower-redis-lock,tower-redis-lock-cli,test-support,lock-model}
}

step_members() {
  cargo_for_members test --no-fail-fast
}

step_model() {
  cargo_with_lints test --quiet --package lock-model
}

# The only step that compiles each feature alone.
step_features() {
  local feature
  for feature in "" $(sed -n '/^\[features\]/,/^$/s/^\([a-z0-9_-]*\) = .*/\1/p' Cargo.toml | grep -vx default); do
    echo "with ${feature:-no} feature"
    cargo clippy --quiet --locked --lib --no-default-features --features "$feature" -- -D warnings
  done
}

step_docs() {
  RUSTDOCFLAGS="-D warnings" cargo doc --no-deps --all-features
}

step_links() {
  cargo package --list --allow-dirty --quiet | python3 tests/steps/links.py
}

step_fuzz_targets() {
  cp Cargo.lock tests/fuzz/ # the versions that are compiled already
  cargo check --no-default-features --manifest-path tests/fuzz/Cargo.toml --target-dir "$target"
}

step_licences() {
  local folder checks=(bans licenses sources) database=https://github.com/RustSec/advisory-db
  folder=$(from_conda_forge cargo-deny=0.19.0)
  if timeout 20 git ls-remote "$database" HEAD >/dev/null 2>&1; then
    checks+=(advisories)
  else
    echo "cannot reach $database: known vulnerabilities are not checked" >&2
  fi
  "$folder/cargo-deny" --log-level error --workspace --all-features check "${checks[@]}"
}

step_scripts() {
  local folder files status=0
  folder=$(from_conda_forge shellcheck=0.11.0 ruff=0.16.9 mypy=2.3.0 actionlint=1.7.12)
  need_history
  mapfile -t files < <(new_files '*.sh')
  "$folder/shellcheck" --external-sources .ci/run tests/run.sh "${files[@]}" || status=1
  mapfile -t files < <(new_files '*.py')
  "$folder/ruff" check --no-cache "${files[@]}" || status=1
  # The tests of the dashboards import modules that have no types.
  mapfile -t files < <(new_files '*.py' ':!tests/dashboards')
  "$folder/mypy" --strict --cache-dir "$target/mypy" "${files[@]}" || status=1
  PATH=$folder:$PATH actionlint .github/workflows/*.yml || status=1 # also calls shellcheck
  return "$status"
}

step_dashboards() {
  local node
  node=$(from_conda_forge nodejs=26) # Debian's is too old
  build_examples
  PATH=$node:$PATH tests/dashboards/verify.sh
}

step_incidents() {
  build_examples
  cargo_for_members build --quiet
  RECIPES=$target/debug/metrics-recipes tests/dashboards/incidents/run.py --quick
}
