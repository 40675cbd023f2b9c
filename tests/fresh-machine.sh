#!/usr/bin/env bash
# Runs a command on a new Debian that has apt, Rust, a C compiler and nothing else. Default: tests/run.sh.
#
#   [DEBIAN=13] tests/fresh-machine.sh [COMMAND [ARGUMENT...]]
#
# DEBIAN is the version: 12, which is the default, or 13.
#
# Exits with the status of the command, or with 125 if no such system can be made here: that needs root, the
# right to mount, and debootstrap. Takes up to 12 GB in /var/tmp until it ends.
set -euo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/.."

case ${DEBIAN:=12} in
  12) suite=bookworm ;;
  13) suite=trixie ;;
  *) echo "DEBIAN must be 12 or 13, not '$DEBIAN'" >&2 && exit 2 ;;
esac

if [ -z "${FRESH_MACHINE:-}" ]; then
  # All processes and mounts of the new system end with these namespaces, and they end with this script.
  namespaces=(setpriv --pdeathsig KILL unshare --mount --pid --fork --kill-child --mount-proc)
  "${namespaces[@]}" true && ./tests/install.sh debootstrap=debootstrap || exit 125
  FRESH_MACHINE=$(mktemp -d /var/tmp/fresh-machine.XXXXXX)
  export FRESH_MACHINE
  # Removes the files as soon as the pipe is closed. That also happens when this script is killed.
  exec {pipe}> >(exec setsid sh -c 'cat; rm -rf --one-file-system "$FRESH_MACHINE"')
  clean_up=$!
  status=0
  "${namespaces[@]}" "$0" "$@" || status=$?
  exec {pipe}>&-
  wait "$clean_up"
  exit "$status"
fi

trap 'exit 125' ERR
echo "making a new Debian $DEBIAN in $FRESH_MACHINE"
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' 'Label: Debian' 'Component: main' | sed -n 1p)
debootstrap --variant=minbase --include=ca-certificates,gcc,libc6-dev "$suite" "$FRESH_MACHINE" ${mirror:+"$mirror"} >/dev/null

echo force-unsafe-io >"$FRESH_MACHINE/etc/dpkg/dpkg.cfg.d/fast"

# What this machine needs to reach the package registries; the environment is inherited.
apt-config dump | grep -E '^Acquire::(http|https|Retries)' >"$FRESH_MACHINE/etc/apt/apt.conf.d/99-host" || true
for file in /etc/{hosts,resolv.conf,ssl/certs,pip.conf,npmrc} /usr/local/share/ca-certificates \
  ~/.condarc ~/.npmrc ~/.config/pip "${CARGO_HOME:=$HOME/.cargo}/config.toml"; do
  [ ! -e "$file" ] || cp -rL --remove-destination --parents "$file" "$FRESH_MACHINE"
done

chmod 755 "$FRESH_MACHINE"
mkdir "$FRESH_MACHINE"/{rust,project}
# The history and micromamba are for `tests/run.sh --checks`. micromamba is not on the PATH.
if [ -e .git ]; then
  git clone --quiet --no-checkout --no-local . "$FRESH_MACHINE/project"
  git -C "$FRESH_MACHINE/project" reset --quiet
fi
if micromamba=$(command -v "${MAMBA_EXE:-micromamba}"); then
  export MAMBA_EXE=/opt/micromamba
  cp "$micromamba" "$FRESH_MACHINE$MAMBA_EXE"
fi
tar -c --exclude=./.git --exclude=./target --exclude=node_modules . | tar -x --no-same-owner -C "$FRESH_MACHINE/project"
mount --bind "$(rustc --print sysroot)" "$FRESH_MACHINE/rust"
for folder in dev proc sys; do
  mount --rbind "/$folder" "$FRESH_MACHINE/$folder"
done

trap - ERR
[ $# -gt 0 ] || set -- ./tests/run.sh
chroot "$FRESH_MACHINE" env -u TMPDIR -u CARGO_TARGET_DIR CARGO_INCREMENTAL=0 \
  PATH=/rust/bin:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin sh -c 'cd /project && "$@"' - "$@"
