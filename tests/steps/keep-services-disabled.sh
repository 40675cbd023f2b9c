#!/usr/bin/env bash
# A hook of apt-get for tests/install.sh. Reads the paths of the packages that are about to be
# unpacked, and marks each new service in them as disabled by the administrator.
#
# Debian's install scripts respect that choice, so they never enable the service. The marks also hold
# in an upgrade, and if `dpkg --configure -a` finishes an interrupted installation.
set -euo pipefail

disable_unit() { # NAME
  local state=/var/lib/systemd/deb-systemd-helper-enabled
  # deb-systemd-helper leaves a unit disabled if one of the links in this list is missing. The
  # package then replaces the list with the real one.
  mkdir -p "$state"
  echo "/etc/systemd/system/disabled.wants/$1" >"$state/$1.dsh-also"
  # A package that was removed but not purged has left dangling links, which would work again.
  [ ! -d /etc/systemd/system ] || find /etc/systemd/system -xtype l -lname "*/$1" -delete
}

# update-rc.d adds no start links to a script that has stop links.
disable_init_script() { # NAME
  local level
  for level in 0 1 2 3 4 5 6; do
    rm -f "/etc/rc$level.d/"[SK][0-9][0-9]"$1"
    mkdir -p "/etc/rc$level.d"
    ln -s "../init.d/$1" "/etc/rc$level.d/K01$1"
  done
}

while read -r archive; do
  files=$(dpkg-deb --fsys-tarfile "$archive" | tar -t)
  state=$(dpkg-query --show --showformat '${db:Status-Status}' "$(dpkg-deb --field "$archive" Package)" 2>/dev/null || true)
  while read -r file; do
    # The user already has this service, unless the file is left from a removed package.
    if [ -e "/$file" ] && [ "$state" != config-files ]; then continue; fi
    case $file in
      ./etc/init.d/*) disable_init_script "${file##*/}" ;;
      *) disable_unit "${file##*/}" ;;
    esac
  done < <(grep -E '^\./(etc/init\.d|(usr/)?lib/systemd/system)/[^/]+$' <<<"$files")
done
