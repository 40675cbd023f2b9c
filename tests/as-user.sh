#!/usr/bin/env bash
# Runs a command as the user `nobody`, with the usual soft limit of 1,024 open files. Needs root.
#
#   tests/as-user.sh FOLDER COMMAND [ARGUMENT...]
#
# FOLDER becomes the user's home. The first call copies the checkout into it, and later calls use
# that copy and its build. The user gets the environment, but none of root's configuration files.
set -euo pipefail
[ $# -ge 2 ] || { echo "usage: $0 FOLDER COMMAND [ARGUMENT...]" >&2; exit 2; }
home=$(realpath "$1")
cd "$(dirname "${BASH_SOURCE[0]}")/.."
as_user=(setpriv --reuid nobody --regid "$(id -g nobody)" --clear-groups)

if [ ! -d "$home/project" ]; then
  mkdir -p "$home"
  [ -z "$(ls -A "$home")" ] || { echo "$home is not empty: name a new folder" >&2; exit 2; }
  mkdir "$home"/{bin,project}
  tar -c --exclude=./target --exclude=node_modules . | tar -x -C "$home/project"
  # Rust and micromamba may be installed in root's home, which the user cannot enter.
  rust=$(rustc --print sysroot)
  if "${as_user[@]}" test -x "$rust/bin/cargo"; then
    ln -s "$rust" "$home/rust"
  else
    mkdir "$home/rust"
    cp -a "$rust"/{bin,lib} "$home/rust"
  fi
  if micromamba=$(command -v "${MAMBA_EXE:-micromamba}"); then
    cp "$micromamba" "$home/bin/micromamba"
  fi
  chown -hR nobody: "$home"
fi

cd "$home/project"
ulimit -Sn 1024
unset CARGO_HOME CARGO_TARGET_DIR MAMBA_EXE MAMBA_ROOT_PREFIX RUSTUP_HOME TMPDIR "${!XDG_@}"
exec "${as_user[@]}" env HOME="$home" USER=nobody LOGNAME=nobody \
  PATH="$home/rust/bin:$home/bin:/usr/local/bin:/usr/bin:/bin" "${@:2}"
