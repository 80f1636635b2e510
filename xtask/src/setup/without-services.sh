#!/bin/sh
# Runs a command that installs Debian packages, so that their services neither start now nor at the next boot. A web
# server that a lab needs must not open the machine's port 80.
#
# This is a process of its own, so that it also cleans up when its caller is interrupted.
set -eu
export LC_ALL=C
policy=/usr/sbin/policy-rc.d
saved_policy=$policy.before-meshctl
mark='# written by meshctl for one installation'

# The links by which systemd and System V init start services.
enabled() {
  find /etc/systemd /etc/rc?.d -type l \( -path '*.wants/*' -o -path '*.requires/*' -o -name 'S[0-9][0-9]*' \) \
    2>/dev/null | sort
}

restore_policy() {
  if grep -qsF "$mark" "$policy"; then rm "$policy"; fi
  if [ -e "$saved_policy" ] || [ -L "$saved_policy" ]; then mv "$saved_policy" "$policy"; fi
}

# Only links to the files of new packages are removed: an upgraded dependency may add links that the machine needs.
is_of_new_package() {
  for path in "$1" "${1#/usr}"; do
    owner=$(dpkg-query --search "$path" 2>/dev/null | cut -d: -f1)
    if [ -n "$owner" ] && ! grep -qxF "$owner" "$state/packages"; then return 0; fi
  done
  return 1
}

finish() {
  enabled | comm -13 "$state/enabled" - | while read -r link; do
    target=$(readlink -f "$link") || continue
    is_of_new_package "$target" || continue
    case $link in
      /etc/rc?.d/*) update-rc.d "${target##*/}" disable ;;
      *) rm -f "$link" ;;
    esac
  done
  restore_policy
  rm -r "$state"
}

state=$(mktemp -d)
enabled >"$state/enabled"
dpkg-query --show --showformat='${db:Status-Status} ${Package}\n' | sed -n 's/^installed //p' >"$state/packages"
trap finish EXIT
trap 'exit 130' HUP INT TERM

# A run that was killed may have left its policy behind. invoke-rc.d(8) describes the file.
restore_policy
if [ -e "$policy" ] || [ -L "$policy" ]; then mv "$policy" "$saved_policy"; fi
printf '#!/bin/sh\n%s\nexit 101\n' "$mark" >"$policy"
chmod 755 "$policy"

"$@"
