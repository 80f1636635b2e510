#!/bin/busybox sh
# The first process of a machine that has only an initramfs. It runs example.sh.
# shellcheck shell=sh
export PATH=/usr/sbin:/usr/bin:/sbin:/bin:/applets
if [ "${1:-}" != moved ]; then
	/bin/busybox mkdir -p /applets /new
	/bin/busybox --install -s /applets
	# Tasks of the exec driver get a root of their own, which Linux refuses while the machine's is the archive.
	mount -t tmpfs root /new
	for entry in /*; do [ "$entry" = /new ] || cp -a "$entry" /new; done
	exec switch_root /new /init moved
fi

mkdir -p /proc /sys /dev /run /tmp /var
ln -sf /run /var/run
ln -sf /bin/busybox /bin/sh
ln -sf /bin/busybox /sbin/modprobe
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t devtmpfs dev /dev
mount -t cgroup2 cgroup /sys/fs/cgroup
mount -t bpf bpf /sys/fs/bpf
hostname vm
echo nobody:x:65534:65534:nobody:/:/bin/sh >/etc/passwd
echo nogroup:x:65534: >/etc/group
echo nameserver 127.0.0.1 >/etc/resolv.conf
# Busybox's shell prefers its own `ip`, which knows no namespaces.
cd /tmp && /bin/dash /acceptance/example.sh
echo "ended $?"
poweroff -f
