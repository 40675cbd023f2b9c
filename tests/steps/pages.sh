# shellcheck shell=bash
# The step `pages`: builds the guide's recipes with the dependencies that their pages show, and no
# others. In the workspace, Cargo merges the features of all tests, which hides a missing one.

block_with() { # PAGE TEXT: prints the page's only block of code that contains the text
  awk -v text="$2" '
    /^```/ { if (inside && index(block, text)) { printf "%s", block; found++ }; inside = !inside; block = ""; next }
    { block = block $0 "\n" }
    END { if (found != 1) print FILENAME " has " found + 0 " blocks with " text >"/dev/stderr"; exit found != 1 }
  ' "$1"
}

# Sets `app` to a copy of the README's quick start, with one more block of dependencies.
application_with() { # NAME PAGE TEXT_IN_THE_BLOCK
  echo "building $1"
  new_application "$1" --path "$PWD"
  block_with "$2" "$3" >"${app:?}/block.toml"
  grep -vxF '[dependencies]' "$app/block.toml" >>"$app/Cargo.toml"
}

# Runs the page's blocks in `rust` as the doctests of `app`.
test_page() { # PAGE
  cp "$1" "$app/src/page.md"
  echo '#![doc = include_str!("page.md")]' >"$app/src/lib.rs"
  (cd "$app" && cargo test --quiet --doc) | tee "$app/log"
  grep -q '^test result: ok. [1-9]' "$app/log"
}

# The file of tests/applications includes the page's code as recipe.rs.
build_with_recipe() { # PAGE TEXT_IN_THE_RECIPE
  block_with "$1" "$2" >"$app/src/recipe.rs"
  cp "tests/applications/${app##*/}.rs" "$app/src/main.rs"
  (cd "$app" && cargo build --quiet)
}

build_as_library() { # PAGE TEXT_IN_THE_RECIPE
  { echo '#![allow(dead_code)]'; block_with "$1" "$2"; } >"$app/src/lib.rs"
  (cd "$app" && cargo build --quiet --lib)
}

berlin_without_zoneinfo() {
  local program=${outside:?}/target/debug/berlin folder hidden=()
  application_with berlin guide/jobs.md 'jiff ='
  build_with_recipe guide/jobs.md 'fn three_in_berlin'
  "$program"
  # proot shows the program an empty folder in each place where jiff looks, and needs no root.
  mkdir "$app/empty"
  for folder in /usr/share/zoneinfo /usr/share/lib/zoneinfo /etc/zoneinfo; do
    hidden+=(-b "$app/empty:$folder")
  done
  proot "${hidden[@]}" test ! -e /usr/share/zoneinfo/Europe
  env -u TZDIR proot "${hidden[@]}" "$program"
}

key_from_a_uuid() {
  application_with keys guide/keys.md 'uuid ='
  { echo '{'; block_with guide/keys.md 'fn order_of'; echo 'app }'; } >"$app/src/route.rs"
  build_with_recipe guide/keys.md 'use uuid'
}

stack_of_layers() {
  application_with layers guide/layers.md 'tower-http ='
  test_page guide/layers.md
}

# Sets `app` to a copy of the README's quick start, after the page's `cargo add` for that crate.
application_after_cargo_add() { # NAME PAGE FIRST_CRATE
  local command
  echo "building $1"
  new_application "$1" --path "$PWD" --features prometheus
  command=$(grep -o "cargo add $3 [^\`]*" "$2")
  (cd "$app" && sh -ec "$command --quiet")
}

websockets() {
  application_after_cargo_add websockets guide/streams.md axum
  build_as_library guide/streams.md 'fn serve_bids'
}

chat() {
  application_after_cargo_add chat guide/streams.md futures-util
  test_page guide/streams.md
}

export_with_an_id() {
  application_after_cargo_add export guide/jobs.md uuid
  build_as_library guide/jobs.md 'fn export('
}

tests_of_a_user() {
  application_with testing guide/testing.md '[dev-dependencies]'
  # The page's features of tokio must be enough, without those of the quick start.
  sed -i '/^tokio .*"full"/d' "$app/Cargo.toml"
  test_page guide/testing.md
}

uploads_in_hyper() {
  local page=guide/hyper_and_tonic.md
  echo "building hyper_upload"
  application_of_the_hyper_page hyper_upload
  { echo '{'; block_with "$page" 'let uploads'; echo 'uploads }'; } >"$app/src/layers.rs"
  build_with_recipe "$page" 'fn upload'
}

# Runs the README's command in a member of a workspace that contains the clone.
install_in_a_workspace() { # MEMBERS FOLDER_OF_THE_MEMBER CURE
  local root words
  root=$(mktemp -d "$outside/workspace.XXXXXX")
  mkdir -p "$root/$2/src" "$root/$2/../tower-redis-lock"
  git ls-files -z --cached --others --exclude-standard | tar -c --null -T - | tar -x -C "$root/$2/../tower-redis-lock"
  printf '[package]\nname = "shop"\nedition = "2024"\n' >"$root/$2/Cargo.toml"
  echo 'pub use tower_redis_lock::Locker;' >"$root/$2/src/lib.rs"
  printf '[workspace]\nresolver = "3"\nmembers = ["%s"]\n' "$1" >"$root/Cargo.toml"
  cp Cargo.lock "$root"
  words=$(grep -o 'multiple workspace roots [a-z ]*' reference/troubleshooting.md)
  if readme_block sh | (cd "$root/$2" && sh -e && cargo tree) >"$root/log" 2>&1; then return 1; fi
  grep "^error: ${words:?}" "$root/log"
  echo "${3:?}" >>"$root/Cargo.toml"
  readme_block sh | (cd "$root/$2" && sh -e)
  (cd "$root" && cargo tree --depth 1) | grep tower-redis-lock
}

step_pages() {
  build_outside
  install_in_a_workspace shop shop "$(grep -o 'exclude = ."tower[^`]*' reference/troubleshooting.md)"
  install_in_a_workspace 'crates/*' crates/shop "$(grep -o 'exclude = ."crates/[^`]*' reference/troubleshooting.md)"
  berlin_without_zoneinfo
  key_from_a_uuid
  stack_of_layers
  websockets
  chat
  export_with_an_id
  tests_of_a_user
  uploads_in_hyper
}
