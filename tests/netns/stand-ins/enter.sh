#!/bin/sh
# enter.sh NAME SCRATCH USR_LOCAL [DATA_DIR MOUNT_POINT]
# Runs in new mount and UTS namespaces and keeps them alive. What a machine installs ends up in these directories.
set -eu
hostname "$1"
for directory in /etc /var/lib; do
	mkdir -p "$2/upper$directory" "$2/work$directory"
	mount -t overlay overlay -o "lowerdir=$directory,upperdir=$2/upper$directory,workdir=$2/work$directory" $directory
done
rm -rf /etc/meshctl /var/lib/meshctl /etc/resolv.conf /etc/hosts
echo "nameserver 127.0.0.1" >/etc/resolv.conf
echo "127.0.0.1 localhost $1" >/etc/hosts
mount --bind "$3" /usr/local
if [ $# -gt 3 ]; then
	mkdir -p "$4" "$5"
	mount --bind "$4" "$5"
fi
if [ "${5-}" = /var/lib/meshctl/agent ]; then
	# On a disk that is 80 % full, the agent would delete the logs of a finished job at once.
	mkdir /etc/meshctl
	printf 'client {\n gc_disk_usage_threshold = 100\n gc_inode_usage_threshold = 100\n}\n' >/etc/meshctl/lab.hcl
fi
mount -t bpf bpf /sys/fs/bpf
mount -t tmpfs -o mode=755 run /run
echo ready
exec sleep infinity
