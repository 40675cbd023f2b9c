#!/usr/bin/env bash
# Installs the Debian packages of programs that are missing. Each argument: program=package,
# or /path/of/a/file=package.
set -euo pipefail

PATH=$PATH:/usr/sbin
missing=()
for pair in "$@"; do
  [[ $pair == /* && -e ${pair%%=*} ]] && continue
  command -v "${pair%%=*}" >/dev/null || [[ " ${missing[*]:-} " == *" ${pair#*=} "* ]] || missing+=("${pair#*=}")
done
[ ${#missing[@]} -gt 0 ] || exit 0
command -v apt-get >/dev/null || {
  echo "please install: ${missing[*]} (named as in Debian; there is no apt-get here)" >&2
  exit 1
}

echo "These packages are missing and will be installed with apt-get: ${missing[*]}"
echo "Their services stay disabled: they start neither now nor at boot."
if [ "$(id -u)" -ne 0 ]; then
  echo "This needs sudo. If you install them yourself, the tests need no root."
  command -v sudo >/dev/null || { echo "there is no sudo here" >&2; exit 1; }
  if [ -t 0 ]; then
    read -r -p "Continue? [Y/n] " answer
    [[ ${answer:-y} == [Yy]* ]] || exit 1
  fi
fi

as_root() {
  if [ "$(id -u)" -eq 0 ]; then "$@"; else sudo "$@"; fi
}

# Debian starts the servers of new packages unless this file forbids it. The tests start their own.
policy=/usr/sbin/policy-rc.d
if [ ! -e "$policy" ]; then
  trap 'as_root rm -f "$policy"' EXIT
  printf '#!/bin/sh\nexit 101\n' | as_root tee "$policy" >/dev/null
  as_root chmod 755 "$policy"
fi
hook=$(realpath "$(dirname "${BASH_SOURCE[0]}")/steps/keep-services-disabled.sh")
as_root apt-get update -qq
as_root env DEBIAN_FRONTEND=noninteractive HOOK="$hook" apt-get install -qy --no-install-recommends \
  -o Dpkg::Use-Pty=0 -o "DPkg::Pre-Install-Pkgs::=\"\$HOOK\"" "${missing[@]}" |
  sed -un 's/^Get:.* \([^ ]*\) [^ ]* [^ ]* \[.*/downloading \1/p; /^Setting up/p'
