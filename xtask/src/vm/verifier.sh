#!/bin/busybox sh
# shellcheck shell=dash
# The first process of the machines of `cargo xtask kernels`. Its last line tells whether every program has loaded.
export PATH=/bin
/bin/busybox --install -s /bin
mkdir -p /proc /sys
mount -t proc proc /proc
mount -t sysfs sysfs /sys
kernel=$(uname -r)

cd /objects || exit
{
  find . -type f -print0 | sort -z | xargs -0 load-objects 2>&1
  echo $? >/status
} | while read -r line; do echo "$kernel: $line"; done
echo "ended $(cat /status)"
poweroff -f
