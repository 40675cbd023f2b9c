# shellcheck shell=bash
# The steps that build programs outside of the checkout.

# Sets `outside` to a new folder. Programs are built there, so they do not replace those of the
# checkout, but from the dependencies that the checkout has compiled.
build_outside() {
  outside=$(mktemp -d "${work:?}/outside.XXXXXX")
  export CARGO_TARGET_DIR=$outside/target CARGO_BUILD_BUILD_DIR=${target:?}
  export CARGO_INCREMENTAL=0 # they are compiled only once
}

# Gives each package of a copy of the workspace its own version. Cargo identifies a build by the version
# and the path within the workspace, so the copy's builds would otherwise replace those of the checkout.
set_apart() { # FOLDER LABEL
  find "$1" -name Cargo.toml -exec sed -i "s/^version = .*/version = \"0.0.0-$2\"/" {} +
  # The tool requires a certain version of the library, so the copy cannot contain it.
  sed -i '/^    "cli",$/d' "$1/Cargo.toml"
}

# Continues in a copy of the checkout, whose manifest and lock file a step may change.
copy_checkout_outside() { # LABEL
  build_outside
  tar -c --exclude=node_modules Cargo.* README.md benches examples guide reference src tests dashboards | tar -x -C "$outside"
  cd "$outside" || exit
  set_apart . "$1"
}

first_block() { # PAGE LANGUAGE: prints the page's first block of code in that language
  awk -v start="^\`\`\`$2" 'inside && /^```/ { exit } inside; $0 ~ start { inside = 1 }' "$1"
}

readme_block() { # LANGUAGE
  first_block README.md "$1"
}

# Builds and tries the README's program.
quick_start() { # [SED_COMMAND for the dependencies]
  local app=$outside/quick-start
  mkdir -p "$app/src"
  printf '[package]\nname = "quick-start"\nedition = "2024"\n' >"$app/Cargo.toml"
  readme_block toml | sed "${1:-}" | tee -a "$app/Cargo.toml"
  readme_block rust >"$app/src/main.rs"
  grep -q '"REDIS_URL"' "$app/src/main.rs"
  grep -q '"LISTEN"' "$app/src/main.rs"
  cp Cargo.lock "$app"
  (cd "$app" && cargo build)
  # The program logs its 409, with the README's features of tracing-subscriber.
  printf '#!/bin/sh\nexec "%s" >>"%s"\n' "$outside/target/debug/quick-start" "$app/log" >"$app/logged"
  chmod +x "$app/logged"
  : >"$app/log"
  python3 tests/steps/lock_an_order.py "$app/logged"
  grep 'lock not acquired' "$app/log"
}

# Changes the last quick start: its TLS is a feature of `redis`, not of the lock.
quick_start_with_own_tls() {
  local app=$outside/quick-start
  cat >>"$app/Cargo.toml" <<'END'
redis = { version = "1", default-features = false, features = ["tls-rustls-insecure", "tokio-rustls-comp"] }
rustls = { version = "0.23", default-features = false, features = ["ring", "std", "tls12"] }
END
  sed -i 's|RedisStore::new(&url)?|RedisStore::from_client(\&redis::Client::open(url)?)|' "$app/src/main.rs"
  grep -q from_client "$app/src/main.rs"
  cp Cargo.lock "$app"
  (cd "$app" && cargo build)
  python3 tests/steps/lock_an_order.py "$outside/target/debug/quick-start" rediss
}

step_package() {
  build_outside
  cargo package --allow-dirty --no-verify --quiet
  mkdir "$outside/tower-redis-lock"
  tar -xmf "$outside"/target/package/*.crate --strip-components 1 -C "$outside/tower-redis-lock"
  (
    cd "$outside/tower-redis-lock" || exit
    # Unlike the checkout, the package has only its default features: the tests for a missing
    # feature run here.
    cargo test --color never --no-run 2>&1 | tee "$outside/log"
    cargo test --quiet
    ! grep '^warning' "$outside/log"
  )
  python3 tests/steps/lock_an_order.py "$outside/target/debug/examples/orders"
  python3 tests/steps/transfer_with_hyper.py "$outside/target/debug/examples/hyper"

  echo "the README's command to install"
  cargo new --quiet --vcs none "$outside/empty"
  readme_block sh | (cd "$outside/empty" && sh -e)
  grep '^tower-redis-lock' "$outside/empty/Cargo.toml"
  echo "the quick start, from the package"
  quick_start
  echo "the quick start, with TLS of the redis crate"
  quick_start_with_own_tls
  echo "the quick start, from the last commit"
  quick_start "s|path = \"../tower-redis-lock\"|git = \"file://$PWD\"|"
  grep -q '^source = "git+file:' "$outside/quick-start/Cargo.lock"
}

# Only here is the tool built alone, with no feature that a test has enabled.
step_tool() {
  local checkout=$PWD
  build_outside
  [ "$(cargo package --list --allow-dirty --package tower-redis-lock-cli | grep -cxE 'README.md|LICENSE-(APACHE|MIT)')" = 3 ]
  cmp LICENSE-APACHE cli/LICENSE-APACHE
  cmp LICENSE-MIT cli/LICENSE-MIT
  cd "$outside" || exit
  cargo install --debug --locked --root path --path "$checkout/cli"
  cargo install --debug --locked --root git --git "file://$checkout" tower-redis-lock-cli \
    --no-default-features --features tls-rustls-ring
  "$checkout/tests/steps/tool-over-tls.sh" path/bin/locks P-521
  "$checkout/tests/steps/tool-over-tls.sh" git/bin/locks P-256
  cmp <(path/bin/locks --prefix shop: digest order:42) <(printf shop:order:42 | sha256sum | cut -c-16)
  git/bin/locks --version
}

unpack_release() { # COMMIT: into $outside/COMMIT
  [ ! -d "$outside/$1" ] || return 0
  git archive --prefix "$1/" "$1" | tar -xm -C "$outside"
  set_apart "$outside/$1" "commit-$1"
}

# Shows that the release locks the keys that tests/memory/upgrade expects of the upgraded programs.
keys_before_upgrade() { # COMMIT
  local example=$outside/$1/examples/keys_before_upgrade
  unpack_release "$1"
  mkdir "$example"
  cp tests/memory/upgrade/before.rs "$example/main.rs"
  cp tests/memory/upgrade/steps.rs "$example"
  (cd "$example" && cargo run --example keys_before_upgrade)
}

# Builds examples of a release into target/releases, unless an earlier run has left them there.
build_release() { # COMMIT EXAMPLE...
  local source=$outside/$1 example
  [ ! -x "$target/releases/${*: -1}-$1" ] || return 0
  unpack_release "$1"
  mkdir -p "$target/releases"
  for example in "${@:2}"; do
    (cd "$source" && cargo build --example "$example")
    # In two steps, so that an interrupted run leaves no incomplete program.
    cp "$outside/target/debug/examples/$example" "$target/releases/part"
    mv "$target/releases/part" "$target/releases/$example-$1"
  done
}

step_upgrade() {
  need_history
  build_examples
  build_outside
  build_release "${last_release:?}" orders worker
  keys_before_upgrade "$last_release"
  python3 tests/steps/side_by_side.py "$target/releases/orders-$last_release" "$ORDERS"
  python3 tests/steps/jobs_side_by_side.py "$target/releases/worker-$last_release" "$target/debug/examples/worker"
}
