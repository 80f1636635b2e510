#!/bin/busybox sh
# The machine's first process. Its last line tells how the tests ended.
export PATH=/bin
if [ "$1" != moved ]; then
  # Tasks of the exec driver get a root of their own, which Linux refuses while the machine's is the archive.
  /bin/busybox --install -s /bin
  mkdir /new
  mount -t tmpfs root /new
  for entry in /*; do [ $entry = /new ] || cp -a $entry /new; done
  exec switch_root /new /init moved
fi

mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t devtmpfs dev /dev
mount -t cgroup2 cgroup /sys/fs/cgroup
mount -t bpf bpf /sys/fs/bpf
hostname vm
ip link set lo up
kernel=$(uname -r)

finish() {
  echo ended ${failed:-0}
  poweroff -f
}

echo nameserver 127.0.0.1 >/etc/resolv.conf
# The users whom tasks and tcpdump run as.
echo nobody:x:65534:65534:nobody:/:/bin/sh >/etc/passwd
echo root:x:0:0:root:/:/bin/sh >>/etc/passwd
echo nogroup:x:65534: >/etc/group

# With this kernel parameter, the machine only runs the commands that come over its second serial line.
if [ -n "$remote_shell" ]; then
  exec </dev/ttyS1 >/dev/ttyS1 2>&1
  stty raw -echo
  echo "exit status 0"
  while read -r line; do
    PATH=/usr/sbin:/usr/bin:/bin /usr/bin/sh -ec "$line" </dev/null
    printf '\nexit status %s\n' $?
  done
fi

ip link add name up0 type veth
ip address add 10.5.0.1/24 dev up0
ip link set up0 up
ip link set veth0 up
meshctl doctor -uplink up0 >/tmp/doctor
grep '^ *kernel' /tmp/doctor
case $kernel in
5.10.*)
  # The installer looks for this line.
  grep -q '^kernel  *problem' /tmp/doctor || failed=1
  timeout 300 meshctl dev --uplink up0 >/tmp/log 2>&1 && failed=1
  tail -n 3 /tmp/log
  for file in /tmp/doctor /tmp/log; do
    grep -q 'lacks atomic compare-and-exchange, bpf_ktime_get_coarse_ns, bpf_get_netns_cookie in sock_ops programs, SO_NETNS_COOKIE' $file || failed=1
  done
  finish
  ;;
*) grep -q '^kernel  *ok' /tmp/doctor || failed=1 ;;
esac

for test in /tests/*; do
  echo "Running $(basename $test) on kernel $kernel"
  PATH=/usr/bin:/usr/sbin:/bin $test --include-ignored --test-threads 2 $(cat /chosen/$(basename $test)) 2>&1 || failed=1
done

echo "Running meshctl dev on kernel $kernel"
meshctl dev --uplink up0 --dns 127.0.0.1:53 >/tmp/log 2>&1 &
dev=$!
while kill -0 $dev && ! meshctl node status 2>/dev/null | grep -q ready; do sleep 1; done
timeout 300 meshctl job run /web.nomad.hcl >>/tmp/log 2>&1
# By the service's name and virtual address, and by the port that its tag opens.
for place in web.cluster 10.5.0.1:8081; do
  timeout 30 wget -q -O - http://$place/ || { echo "no answer from $place"; failed=1; unanswered=1; }
done
[ -z "$unanswered" ] || cat /tmp/log
kill $dev
wait $dev

echo "Running nodes whose uplinks are a VLAN and a bond, also with WireGuard, on kernel $kernel"
sh /uplinks.sh || { tail -n 30 /tmp/*.log; failed=1; }
finish
