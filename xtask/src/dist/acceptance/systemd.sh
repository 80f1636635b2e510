#!/bin/sh
# Runs at both boots of a Debian machine with systemd: installs the .deb, upgrades it, reboots, removes it, and then
# installs the tarball with install.sh.
set -eu
cd /acceptance
# shellcheck source=xtask/src/dist/acceptance/traffic.sh
. ./traffic.sh

AGENT=127.0.0.1:4656
export MESHCTL_INTERFACE=up0

finish() {
	status=$?
	[ $status -eq 0 ] || journalctl --no-pager -n 60 -u meshctl -u meshctl-server
	echo "ended $status"
	systemctl poweroff --force --force
}
trap finish EXIT

task_pids() { grep -ls '[e]xample-server' /proc/[0-9]*/cmdline | sort; }
main_pid() { systemctl show --property MainPID --value "$1"; }
node_is_ready() { meshctl node status | grep -q ready; }

# What tells whether an installer has changed or restarted anything.
snapshot() {
	find /etc/meshctl /etc/systemd/system /usr/local -type f -printf '%p %i %T@\n' | sort
	main_pid meshctl
	main_pid meshctl-server
}

install_package() {
	[ "$(stat -fc %T /sys/fs/cgroup)" = cgroup2fs ] || fail "this machine has cgroup v1"
	started=$(date +%s)
	dpkg -i first.deb >/dev/null
	MESHCTL_SKIP_DOWNLOAD=1 sh dist/install.sh
	patiently "the node" node_is_ready
	# Under emulation, a restarted agent can need a minute to load its eBPF programs. No other node probes this one
	# meanwhile, so the server would take it for lost after 30 s, and replace its tasks.
	sed -i 's/^ *count = .*/&\ndisconnect {\nlost_after = "20m"\nreplace = false\n}/' hello.nomad.hcl
	meshctl job run -detach hello.nomad.hcl >/dev/null
	patiently "the first answer" ingress_answers
	echo "ok from dpkg -i to the first answer, under $(systemd-detect-virt): $(($(date +%s) - started)) s"
	check_traffic $AGENT
}

resolves() { getent hosts web.cluster && curl -fsS --noproxy '*' -m 10 http://web.cluster/ | grep -i hello; }

# check_names NAMESERVER
check_names() {
	patiently "web.cluster through $1" resolves
	getent hosts other.test >/dev/null || fail "$1 has lost the other names"
	meshctl doctor -config /etc/meshctl/agent.hcl | grep -q 'machine resolves' || fail "doctor does not see that $1 forwards"
	meshctl host-dns disable
	! getent hosts web.cluster || fail "$1 still forwards"
	getent hosts other.test >/dev/null || fail "$1 has lost the other names"
	echo "ok the machine resolved web.cluster through $1, and that was undone"
}

# The client is the network's nameserver, as DHCP would say.
use_resolved() {
	systemctl disable --now dnsmasq
	at_client dnsmasq -C /dev/null -x /run/client-dnsmasq.pid --no-resolv --local=/#/ --host-record=other.test,192.0.2.1
	ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf
	systemctl restart systemd-resolved
	resolvectl dns up0 10.5.0.2
}

use_dnsmasq() {
	systemctl disable --now systemd-resolved
	rm /etc/resolv.conf
	echo 'nameserver 127.0.0.1' >/etc/resolv.conf
	printf 'no-resolv\nserver=10.5.0.2\nbind-interfaces\nlisten-address=127.0.0.1\n' >/etc/dnsmasq.d/site.conf
	systemctl start dnsmasq
	meshctl host-dns enable -config /etc/meshctl/agent.hcl
}

# The machine has a profile for a path that an image has too.
check_apparmor() {
	echo 'profile probe /probe/cat { /probe/cat mr, }' | apparmor_parser --add
	mkdir /probe image
	cp /bin/busybox /probe/cat
	echo readable >/probe/file
	! /probe/cat /probe/file 2>/dev/null || fail "the profile has no effect on the machine"
	tar -cf image/layer.tar -C / probe
	printf '{"os":"linux","architecture":"%s","config":{},"rootfs":{"type":"layers","diff_ids":["sha256:%s"]}}' \
		"$(dpkg --print-architecture)" "$(sha256sum image/layer.tar | cut -d' ' -f1)" >image/config.json
	echo '[{"Config":"config.json","RepoTags":["probe:latest"],"Layers":["layer.tar"]}]' >image/manifest.json
	tar -cf image.tar -C image manifest.json config.json layer.tar
	meshctl image push -archive image.tar probe
	echo 'services: { probe: { image: probe } }' >compose.yaml
	[ "$(meshctl compose -p default run -T probe /probe/cat /probe/file </dev/null)" = readable ] || fail "the profile applies in a container"
	echo "ok the machine's AppArmor profile does not apply in a container"
}

upgrade_package() {
	tasks=$(task_pids) agent=$(main_pid meshctl) server=$(main_pid meshctl-server)
	[ "$(echo "$tasks" | wc -l)" -ge 3 ] || fail "the job's processes are: $tasks"
	dpkg -i second.deb >/dev/null
	patiently "the agent" meshctl route -address $AGENT
	[ "$(main_pid meshctl)" != "$agent" ] || fail "the upgrade did not restart the agent"
	[ "$(main_pid meshctl-server)" != "$server" ] || fail "the upgrade did not restart the server"
	check_traffic $AGENT
	[ "$(task_pids)" = "$tasks" ] || fail "the upgrade restarted tasks"
	echo "ok the upgrade restarted the server and the agent, and no task"
}

remove_package() {
	find /var/lib/meshctl/server -type f | sort >before.txt
	dpkg --purge meshctl >/dev/null 2>&1
	! systemctl --quiet is-active meshctl meshctl-server || fail "a unit still runs"
	[ -s before.txt ] || fail "the server had no files"
	find /var/lib/meshctl/server -type f | sort | cmp - before.txt || fail "removing the package removed data"
	echo "ok removing the package stopped the units and kept the data"
}

install_tarball() {
	sh dist/install.sh
	hash -r
	patiently "the agent" meshctl route -address $AGENT
	check_traffic $AGENT
	before=$(snapshot)
	sh dist/install.sh
	[ "$(snapshot)" = "$before" ] || fail "the second run of install.sh changed something"
	echo "ok install.sh took over the cluster, and its second run changed nothing"
}

if [ ! -e rebooted ]; then
	use_resolved
	install_package
	check_names systemd-resolved
	use_dnsmasq
	check_names dnsmasq
	check_apparmor
	upgrade_package
	touch rebooted
	trap - EXIT
	systemctl reboot
else
	check_traffic $AGENT
	echo "ok the job is back after a reboot"
	remove_package
	install_tarball
fi
