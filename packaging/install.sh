#!/bin/sh
# Installs meshctl under /usr/local, writes its configuration and starts it with systemd.
#
#   MESHCTL_ROLE              server, agent or both [default: both, or agent if MESHCTL_SERVERS is set]
#   MESHCTL_SERVERS           servers, separated by commas, or a cloud query [default: this machine alone]
#   MESHCTL_JOIN_TOKEN        agent: from `meshctl token create -role agent`
#                             server, both: the servers' shared secret, from `openssl rand -hex 32`
#   MESHCTL_BOOTSTRAP_EXPECT  how many servers form the cluster [default: the number of MESHCTL_SERVERS]
#   MESHCTL_INTERFACE         the interface to other machines [default: that of the default route]
#   MESHCTL_DATACENTER        [default: dc1]
#   MESHCTL_URL               URL or directory with SHA256SUMS and the tarballs
#                             [default: this script's directory if it has SHA256SUMS, or else RELEASE_URL]
#   MESHCTL_SKIP_DOWNLOAD=1   configure and start the meshctl that a package has installed
#   MESHCTL_SKIP_DNS=1        do not make the machine's nameserver forward .cluster and .consul to the agent
#   MESHCTL_UPGRADE=1         replace the program of an earlier run, keep its configuration, restart its units
#
# Every check comes before the first change. A second run with the same settings changes nothing.
set -eu

# Where this release is published, if it is. merge-release.sh sets it.
RELEASE_URL=''
PREFIX=/usr/local
CONFIG=/etc/meshctl
# Where the agent's HTTP API listens if a server on the same machine has 4646.
AGENT_PORT_BESIDE_SERVER=4656

say() { printf 'meshctl: %s\n' "$*"; }

fail() {
	printf 'meshctl: error: %s\n' "$*" >&2
	exit 1
}

has() { command -v "$1" >/dev/null 2>&1; }

# is_on NAME VALUE
is_on() {
	case $2 in
	1 | true) return 0 ;;
	'' | 0 | false) return 1 ;;
	*) fail "invalid $1 \"$2\": expected 1 or 0" ;;
	esac
}

# only NAME VALUE CHARACTERS: keeps quotes, line ends and the like out of the configuration.
only() {
	[ "$(printf %s "$2" | LC_ALL=C tr -d "$3" | wc -c)" -eq 0 ] || fail "invalid $1: use only the characters $3"
}

runs_server() { [ "$role" != agent ]; }
runs_agent() { [ "$role" != server ]; }

check_machine() {
	[ "$(id -u)" -eq 0 ] || fail "installing needs root: run this with sudo -E"
	[ "$(uname -s)" = Linux ] || fail "$(uname -s) is not supported: meshctl runs on Linux"
	case $(uname -m) in
	x86_64) arch=amd64 ;;
	aarch64 | arm64) arch=arm64 ;;
	*) fail "architecture $(uname -m) is not supported: use an amd64 or arm64 machine" ;;
	esac
	[ -d /run/systemd/system ] ||
		fail "systemd is not running: unpack the tarball yourself and start meshctl with your init system"
	for program in ip tar gzip sha256sum cmp awk; do
		has $program || fail "$program is missing: install it and run this again"
	done
}

# The program probes the kernel's features. The version number would not show a distribution's backports.
check_kernel() {
	problem=$("$meshctl" doctor -uplink "$interface" | sed -nE 's/^(kernel|bpf programs) +problem +//p')
	[ -z "$problem" ] || fail "$problem, which an agent needs: boot a newer kernel, or set MESHCTL_ROLE=server"
}

read_settings() {
	servers=${MESHCTL_SERVERS:-} token=${MESHCTL_JOIN_TOKEN:-} datacenter=${MESHCTL_DATACENTER:-dc1}
	role=both
	[ -z "$servers" ] || role=agent
	role=${MESHCTL_ROLE:-$role}
	case $role in server | agent | both) ;; *) fail "invalid MESHCTL_ROLE \"$role\": expected server, agent or both" ;; esac
	only MESHCTL_SERVERS "$servers" 'A-Za-z0-9.,:=_/+ []-'
	only MESHCTL_JOIN_TOKEN "$token" 'A-Za-z0-9._-'
	only MESHCTL_DATACENTER "$datacenter" 'A-Za-z0-9_-'
	if [ "$role" = agent ]; then
		[ -n "$servers" ] || fail "an agent needs MESHCTL_SERVERS, such as 10.0.0.1,10.0.0.2,10.0.0.3"
		printf '%s\n' "$token" | grep -qE '^mesh1\.[A-Za-z0-9_-]{66}$' ||
			fail "MESHCTL_JOIN_TOKEN is missing or incomplete: run 'meshctl token create -role agent' on a server"
		[ -z "${MESHCTL_BOOTSTRAP_EXPECT:-}" ] || fail "MESHCTL_BOOTSTRAP_EXPECT is for servers: unset it or set MESHCTL_ROLE"
	else
		read_bootstrap_expect
	fi
	read_interface
}

read_bootstrap_expect() {
	expect=${MESHCTL_BOOTSTRAP_EXPECT:-}
	case $servers in
	*provider=*) [ -n "$expect" ] || fail "with a cloud query, set MESHCTL_BOOTSTRAP_EXPECT to the number of servers" ;;
	'') expect=${expect:-1} ;;
	*) expect=${expect:-$(server_list | awk -F, '{ print NF }')} ;;
	esac
	case $expect in *[!0-9]* | 0*) fail "invalid MESHCTL_BOOTSTRAP_EXPECT \"$expect\": expected a number, such as 3" ;; esac
	[ "$expect" -eq 1 ] || [ -n "$servers" ] || fail "$expect servers need MESHCTL_SERVERS to find each other"
	[ "$expect$token" = 1 ] || printf '%s\n' "$token" | grep -qE '^[0-9a-fA-F]{64}$' ||
		fail "servers need the same 64 hexadecimal digits in MESHCTL_JOIN_TOKEN: make them with 'openssl rand -hex 32'"
}

read_interface() {
	interface=${MESHCTL_INTERFACE:-$(ip -4 route show default | sed -n 's/.* dev \([^ ]*\).*/\1/p' | head -n 1)}
	[ -n "$interface" ] || fail "there is no default route: name the interface to other machines in MESHCTL_INTERFACE"
	only MESHCTL_INTERFACE "$interface" 'A-Za-z0-9._-'
	address=$(ip -4 -o address show dev "$interface" scope global 2>/dev/null | awk '{ sub("/.*", "", $4); print $4; exit }')
	[ -n "$address" ] || fail "interface $interface is missing or has no IPv4 address: set MESHCTL_INTERFACE"
}

# The servers as the inside of an HCL list.
server_list() {
	printf '%s\n' "${servers:-$address}" | sed 's/^[ ,]*//; s/[ ,]*$//; s/ *,[ ,]*/", "/g; s/.*/"&"/'
}

# fetch NAME: copies a file of the release into the work directory.
fetch() {
	case $url in
	http://* | https://*)
		if has curl; then
			curl -fsSL --retry 3 --connect-timeout 20 --max-time 900 -o "$work/$1" "$url/$1"
		elif has wget; then
			wget -q --tries 3 --timeout 60 -O "$work/$1" "$url/$1"
		else
			fail "downloading needs curl or wget: install one, or set MESHCTL_URL to a directory"
		fi
		;;
	*) cp "${url#file://}/$1" "$work/$1" ;;
	esac || fail "failed to fetch $url/$1: set MESHCTL_URL to the URL or directory that has it"
}

download() {
	url=${MESHCTL_URL:-}
	# Files beside the script come first, for machines without internet access.
	if [ -z "$url" ] && [ -f "$0" ] && [ -f "$(dirname "$0")/SHA256SUMS" ]; then
		url=$(dirname "$0")
	fi
	url=${url:-$RELEASE_URL}
	[ -n "$url" ] || fail "set MESHCTL_URL to the URL or directory of a release"
	url=${url%/}
	fetch SHA256SUMS
	line=$(tr -d '\r' <"$work/SHA256SUMS" | grep -E "^[0-9a-f]{64} [ *]meshctl-[0-9A-Za-z.+-]*-linux-$arch\.tar\.gz\$") ||
		fail "$url/SHA256SUMS lists no tarball for $arch: check MESHCTL_URL"
	[ "$(printf '%s\n' "$line" | wc -l)" -eq 1 ] || fail "$url/SHA256SUMS lists several versions: use one release's directory"
	tarball=${line##*[ *]}
	fetch "$tarball"
	found=$(sha256sum <"$work/$tarball")
	[ "${found%% *}" = "${line%% *}" ] ||
		fail "checksum mismatch for $tarball: expected ${line%% *}, got ${found%% *}; download it again"
	mkdir "$work/files"
	tar -xzf "$work/$tarball" -C "$work/files" --strip-components 1 --no-same-owner ||
		fail "failed to unpack $tarball: free some space in $(dirname "$work"), or set TMPDIR"
	meshctl=$work/files/bin/meshctl
	"$meshctl" version >/dev/null || fail "failed to run $meshctl: if its file system is mounted noexec, set TMPDIR"
}

# Writes the configuration into the work directory. Secrets stay out of the files that everybody may read.
draft_configuration() {
	mkdir "$work/etc"
	if runs_server; then
		cat >"$work/etc/server.hcl" <<-END
			datacenter = "$datacenter"
			bind_addr  = "$address"

			server {
			  bootstrap_expect = $expect
			  secret_file      = "$CONFIG/secret"
			  server_join {
			    retry_join = [$(server_list)]
			  }
			}
		END
	fi
	if runs_agent; then
		cat >"$work/etc/agent.hcl" <<-END
			datacenter = "$datacenter"

			client {
			  servers           = [$(server_list)]
			  network_interface = "$interface"
			  token_file        = "$CONFIG/token"

			  containers {
			    runtime              = "auto"
			    allow_new_privileges = true
			  }
			}
		END
	fi
	[ "$role" != both ] || printf '\nports {\n  http = %s\n}\n' $AGENT_PORT_BESIDE_SERVER >>"$work/etc/agent.hcl"
	for file in "$work"/etc/*.hcl; do
		"$meshctl" config validate "$file" >/dev/null || fail "the settings are invalid: correct the MESHCTL_ variables"
	done
}

check_existing_program() {
	if [ -e /usr/bin/meshctl ]; then
		fail "a package has installed /usr/bin/meshctl: configure it with MESHCTL_SKIP_DOWNLOAD=1, or remove the package"
	elif [ -e $PREFIX/bin/meshctl ] && ! cmp -s "$meshctl" $PREFIX/bin/meshctl; then
		fail "another version is installed in $PREFIX/bin: set MESHCTL_UPGRADE=1 to replace it and keep its configuration"
	fi
}

check_existing_configuration() {
	for name in server agent; do
		if [ -e $CONFIG/$name.hcl ]; then
			cmp -s "$work/etc/$name.hcl" $CONFIG/$name.hcl ||
				fail "$CONFIG/$name.hcl has other settings: edit it and restart the unit, or remove it to start over"
		elif [ -e "$work/etc/$name.hcl" ] && [ -n "$(ls -A /var/lib/meshctl/$name 2>/dev/null)" ]; then
			fail "/var/lib/meshctl/$name has data of an earlier installation: restore $CONFIG/$name.hcl, or move the data away"
		fi
	done
	if runs_server && [ -n "$token" ] && [ -e $CONFIG/secret ] && [ "$(cat $CONFIG/secret)" != "$token" ]; then
		fail "$CONFIG/secret holds another secret than MESHCTL_JOIN_TOKEN: use that one, or remove the file"
	fi
}

# check_port tcp|udp PORT
check_port() {
	# State 0A is a listening TCP socket, 07 an unconnected UDP socket.
	state=0A
	[ "$1" = tcp ] || state=07
	if cat "/proc/net/$1" "/proc/net/${1}6" 2>/dev/null | grep -qE "^ *[0-9]+: [0-9A-F]+:$(printf %04X "$2") [0-9A-F:]+ $state "; then
		fail "$1 port $2 is in use: stop the program that 'ss -tulpn' shows there, or configure other ports by hand"
	fi
}

# What is configured already may be running, and then has its ports.
check_ports() {
	if runs_server && [ ! -e $CONFIG/server.hcl ]; then
		for port in 4646 4647; do check_port tcp $port; done
	fi
	if runs_agent && [ ! -e $CONFIG/agent.hcl ]; then
		http=4646
		[ "$role" != both ] || http=$AGENT_PORT_BESIDE_SERVER
		for port in $http 8600 9998 9999; do check_port tcp "$port"; done
		for port in 8600 6081; do check_port udp $port; done
	fi
}

# place FROM TO MODE: replaces a file in one step, unless it is already the same.
place() {
	cmp -s "$1" "$2" && return 0
	mkdir -p "$(dirname "$2")"
	(umask 077 && cp "$1" "$2.new") || fail "failed to write $2: free some space and run this again"
	chmod "$3" "$2.new"
	mv -f "$2.new" "$2"
	changed=yes
}

install_files() {
	(cd "$work/files" && find lib share -type f) >"$work/list"
	while read -r file; do place "$work/files/$file" "$PREFIX/$file" 644; done <"$work/list"
	place "$meshctl" $PREFIX/bin/meshctl 755
	meshctl=$PREFIX/bin/meshctl
	[ -z "$changed" ] || systemctl daemon-reload
}

# start UNIT
start() {
	systemctl --quiet is-enabled "$1" || { systemctl --quiet enable "$1" && changed=yes; }
	systemctl --quiet is-active "$1" && return 0
	changed=yes
	timeout 300 systemctl start "$1" || fail "$1 did not start: 'journalctl -u $1' says why; then run this again"
}

start_server() {
	if [ ! -e $CONFIG/secret ]; then
		if [ -n "$token" ]; then printf '%s\n' "$token"; else "$meshctl" server secret; fi >"$work/secret"
		place "$work/secret" $CONFIG/secret 600
	fi
	place "$work/etc/server.hcl" $CONFIG/server.hcl 644
	start meshctl-server
}

# Asks the server on this machine, which answers once the cluster has formed.
create_token() {
	say "waiting for $expect server(s) to form the cluster"
	deadline=$(($(date +%s) + 600))
	until env -i "$meshctl" token create -role agent >"$work/token" 2>"$work/error"; do
		[ "$(date +%s)" -lt $deadline ] ||
			fail "failed to create a join token: $(cat "$work/error"); start the other servers, then run this again"
		sleep 1
	done
}

start_agent() {
	if ! systemctl --quiet is-active meshctl; then
		if [ "$role" = both ]; then create_token; else printf '%s\n' "$token" >"$work/token"; fi
		place "$work/token" $CONFIG/token 600
	fi
	place "$work/etc/agent.hcl" $CONFIG/agent.hcl 644
	start meshctl
}

# The node works without this, and the command says what to do instead.
forward_names() {
	"$meshctl" host-dns enable -config $CONFIG/agent.hcl ||
		say "this machine's own programs do not resolve the cluster's names yet; see 'meshctl host-dns enable'"
}

upgrade() {
	[ -e $PREFIX/bin/meshctl ] || fail "there is no $PREFIX/bin/meshctl to upgrade: unset MESHCTL_UPGRADE, or upgrade the package"
	download
	for file in "$CONFIG/server.hcl" "$CONFIG/agent.hcl"; do
		[ ! -e "$file" ] || "$meshctl" config validate "$file" >/dev/null || fail "the new version refuses $file: correct it first"
	done
	install_files
	[ -z "$changed" ] || timeout 300 systemctl try-restart meshctl-server meshctl ||
		fail "the units did not become ready: 'journalctl -u meshctl-server -u meshctl' says why"
}

install_and_start() {
	read_settings
	if is_on MESHCTL_SKIP_DOWNLOAD "${MESHCTL_SKIP_DOWNLOAD:-}"; then
		meshctl=$(command -v meshctl) || fail "MESHCTL_SKIP_DOWNLOAD is set, but meshctl is not installed: install the package"
	else
		download
		check_existing_program
	fi
	if runs_agent; then check_kernel; fi
	draft_configuration
	check_existing_configuration
	check_ports
	forwards_names=
	is_on MESHCTL_SKIP_DNS "${MESHCTL_SKIP_DNS:-}" || [ -e $CONFIG/agent.hcl ] || forwards_names=yes
	[ ! -d "$work/files" ] || install_files
	if runs_server; then start_server; fi
	if runs_agent; then start_agent; fi
	if runs_agent && [ -n "$forwards_names" ]; then forward_names; fi
}

# Everything runs from this function, so a download that breaks off does nothing.
main() {
	[ $# -eq 0 ] || fail "unexpected argument \"$1\": settings come from the environment; the top of this script lists them"
	umask 022
	changed=
	check_machine
	work=$(mktemp -d)
	trap 'rm -rf "$work"' EXIT
	trap 'exit 1' HUP INT TERM
	if is_on MESHCTL_UPGRADE "${MESHCTL_UPGRADE:-}"; then upgrade; else install_and_start; fi
	if [ -n "$changed" ]; then
		say "$("$meshctl" version) is installed; 'meshctl node status' on a server lists the nodes"
	else
		say "already installed; nothing changed"
	fi
}

main "$@"
