# shellcheck shell=bash
# What several steps need.

# The commits whose API and stored format are kept, oldest first.
releases=(
  e6190f87965b3fe5e49b5125cddcdc1686648f3e # 0.1.0 without leader election
  7b3d18be936e6e22652905ca12de456b9f543db1 # 0.1.0
  ee4acefbdc75d43617eb0fb57fdc5738440bdaf5 # 0.1.1
  774e89d6f21eee7ea89a9dc22435aee42a72033e # 0.1.2
  b4054152f88ba820ca67a62e8c3b25ecc16a5aca # 0.1.3
  15cca8eb63c750030a0f1f6b943aff50a2fbb8d9 # 0.1.4
  49044cb340130ac8f4d99d3dff7106978e2f100f # 0.1.5
  8e3b99d4bb9ef7bdab787b00f553b076ae8994e7 # 0.1.6
  b11d29c493ba9cb3ee5178072e31861376d5d74d # 0.1.7
  a6d723625f3efff4565eebffd38333bf587c0433 # 0.1.8
  6d782e0e3db6f8ed7be1936e6fa8eebe52fea090 # 0.1.9
  0e6171b3b6209297b4adaf19d89be696a26f26da # 0.1.10
  9d51bd0640a1eb0f50daea7e8e525900cf1eff47 # 0.1.11
  544e9a50b8eacf1f529125125bf5e2713e76d7c5 # 0.1.12
  cfe444306d23a64e468be98a7d963f44553daf81 # 0.1.13
  a3a7c99a7ab61368b34b54e0e1df63e9ba2aea65 # 0.1.14
  5d5e8d4226ce3268b9531dd905ef7d835a3aeeec # 0.1.15
  abf99830c04f3485fb86cde24491d54acdeb65b7 # 0.1.16
  4a906e4ad264cb734c82343c5e73fbd27ba969c9 # 0.1.17
  abf5abf507169d90a58a37ada35f8e4604174193 # 0.1.18
  0e7e732d4631bb62ba02633cc03c514997644ace # 0.1.19
  02ef7d7477ae9fce2b7da783fca9b2e5d8d7b313 # 0.1.20
  4f389dd696136b202536933c24ed76c1da12ed87 # 0.1.21
  c692e2d18c461233c406ca10e38cde52af1d6663 # 0.1.22
  206576a734a00c98d7287404a5b170bd49474144 # 0.1.23
  72da641ad2fa468136e981999c68f40be02e15ba # 0.1.24
  57224ff1bc5ccefb2ea74bfc41fddf90e1ce234b # 0.1.25
)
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

need_releases() {
  git cat-file -e "${releases[0]}" && return
  echo "this step needs the commit ${releases[0]}; in a shallow clone, run 'git fetch --unshallow'" >&2
  return 1
}

# The files that the first release does not have. That release has tests/dashboards in dashboards/.
new_files() { # PATTERN...
  local file
  git diff --name-only --no-renames --diff-filter=A "${releases[0]}" -- "$@" | while read -r file; do
    git cat-file -e "${releases[0]}:${file/#tests\/dashboards/dashboards}" 2>/dev/null || echo "$file"
  done
  git ls-files --others --exclude-standard -- "$@"
}
