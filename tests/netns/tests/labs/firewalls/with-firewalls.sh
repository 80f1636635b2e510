#!/bin/sh
# with-firewalls.sh PACKAGES PROFILES STATE COMMAND...
# Runs COMMAND as if ufw, firewalld and our profiles were installed, which on a real machine would switch a firewall on.
# PACKAGES has their unpacked files, and STATE keeps the settings of one lab machine. Run it in a new mount namespace.
set -eu
packages=$1 profiles=$2 state=$3
shift 3
if [ ! -d "$state" ]; then
	mkdir -p "$state/root/usr/lib" "$state/run" "$state/log"
	cp -r "$packages/etc" "$state/etc"
	cp "$packages"/usr/share/ufw/iptables/*.rules "$packages/usr/share/ufw/ufw.conf" "$state/etc/ufw/"
	cp "$profiles/ufw/meshctl" "$state/etc/ufw/applications.d/"
	cp -r "$profiles/firewalld" "$packages/lib/ufw" "$state/root/usr/lib/"
	cat >"$state/bus.conf" <<-END
		<busconfig>
		  <listen>unix:path=/mnt/bus</listen>
		  <policy context="default">
		    <allow own="*"/><allow send_destination="*"/><allow receive_sender="*"/>
		  </policy>
		</busconfig>
	END
fi
mount -t overlay overlay -o "lowerdir=$state/root/usr:$packages/usr:/usr" /usr
mount -t overlay overlay -o "lowerdir=$packages/etc:/etc" /etc
for settings in ufw firewalld default; do
	mount --bind "$state/etc/$settings" "/etc/$settings"
done
mount --bind "$state" /mnt
mount --bind /mnt/log /var/log
mount --bind /mnt/run /run
export DBUS_SYSTEM_BUS_ADDRESS=unix:path=/mnt/bus
exec "$@"
