# shellcheck shell=bash
# What several steps need.

# The release that must run beside this code, as in a rolling upgrade.
# shellcheck disable=SC2034 # for outside.sh
last_release=5e2aca44819efacd86164866f24a8e77fc88b027 # 0.5.0
# The linters skip the files of this commit, which are older than the step `scripts`.
first_commit=e6190f87965b3fe5e49b5125cddcdc1686648f3e
# Most tests wait most of the time, so more of them run at once than there are cores.
threads=${TEST_THREADS:-6}
target=$(cargo metadata --no-deps --format-version 1 | sed 's/.*"target_directory":"\([^"]*\)".*/\1/') || exit
micromamba=${MAMBA_EXE:-micromamba}
examples_are_built=
export ORDERS=$target/debug/examples/orders
export PATH=$PATH:/usr/sbin # Debian's folder for nutcracker, HAProxy and nginx
export PYTHONDONTWRITEBYTECODE=1
# As in Cargo.toml. With another profile, programs outside of the workspace would compile each dependency again.
export CARGO_PROFILE_DEV_DEBUG=${CARGO_PROFILE_DEV_DEBUG:-false}

build_examples() {
  [ -n "$examples_are_built" ] || cargo build --examples || return
  examples_are_built=yes
}

# Builds a test program and prints its path. Unlike `cargo test`, it can run during another build.
test_program() { # --lib | --test NAME | --tests
  cargo test --no-run --message-format json-render-diagnostics "$@" | executables
}

# Reads the JSON messages of Cargo, and prints the paths of the programs in them.
executables() {
  sed -n 's/.*"executable":"\([^"]*\)".*/\1/p'
}

# Includes the ignored tests. Fails if a filter selects no test, for example because a module was renamed.
run_tests() { # PROGRAM FILTER...
  local filter
  for filter in "${@:2}"; do
    "$1" --list "$filter" | grep ': test$' >/dev/null || {
      echo "no test matches '$filter'" >&2
      return 1
    }
  done
  "$@" --include-ignored --quiet --test-threads "$threads"
}

has_micromamba() { # CONSEQUENCE
  command -v "$micromamba" >/dev/null && return
  echo "micromamba is missing, so $1. Install it (https://mamba.readthedocs.io), or set MAMBA_EXE." >&2
  return 1
}

# Installs packages below the target folder, once, and prints the folder of their programs.
from_conda_forge() { # NAME=VERSION...
  local folder=$target/conda/${1/=/-}
  if [ "$(cat "$folder/installed" 2>/dev/null)" != "$*" ]; then
    has_micromamba "$1 cannot be installed" || return
    echo "installing from conda-forge into $folder: $*" >&2
    rm -rf "$folder"
    mkdir -p "$target/conda"
    # One at a time, because they share the downloads.
    flock "$target/conda" "$micromamba" create --quiet --yes --root-prefix "$target/conda/downloads" \
      --prefix "$folder" --override-channels --channel conda-forge "$@" >&2 || return
    echo "$*" >"$folder/installed"
  fi
  echo "$folder/bin"
}

need_history() {
  git cat-file -e "$first_commit" && return
  echo "this step needs the commit $first_commit; in a shallow clone, run 'git fetch --unshallow'" >&2
  return 1
}

# The files that the first commit does not have. That commit has tests/dashboards in dashboards/.
new_files() { # PATTERN...
  local file
  git diff --name-only --no-renames --diff-filter=A "$first_commit" -- "$@" | while read -r file; do
    git cat-file -e "$first_commit:${file/#tests\/dashboards/dashboards}" 2>/dev/null || echo "$file"
  done
  git ls-files --others --exclude-standard -- "$@"
}
