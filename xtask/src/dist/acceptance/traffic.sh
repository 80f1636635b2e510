#!/bin/sh
# Functions for the other scripts: a client beside the machine, and checks of examples/hello.nomad.hcl.
#
#   client 10.5.0.2 ── up0 10.5.0.1, the uplink

fail() {
	echo "FAIL $*"
	exit 1
}

# patiently WHAT COMMAND...: an emulated machine needs minutes to verify the eBPF programs.
patiently() {
	what=$1
	shift
	deadline=$(($(date +%s) + 600))
	until "$@" >/dev/null 2>&1; do
		[ "$(date +%s)" -lt $deadline ] || fail "timed out waiting for $what"
		sleep 0.5
	done
}

at_client() { nsenter --net=/run/netns/client "$@"; }

lay_out_client() {
	ip link set lo up
	ip netns add client
	ip link add up0 type veth peer name eth0 netns client
	ip address add 10.5.0.1/24 dev up0
	ip -n client address add 10.5.0.2/24 dev eth0
	# Like a wire, the pair must carry whole checksums.
	ethtool -K up0 tx off >/dev/null
	at_client ethtool -K eth0 tx off gro on >/dev/null
	ip link set up0 up
	ip -n client link set eth0 up
}

ingress_answers() { curl -fsS --noproxy '*' -m 10 http://127.0.0.1:9999/ | grep -i hello; }

xdp_answers() { at_client curl -fsS --noproxy '*' -m 10 http://10.5.0.1:8081/ | grep -i hello; }

# check_traffic ADDRESS: of the agent's HTTP API.
check_traffic() {
	patiently "the ingress" ingress_answers
	answer=$(ingress_answers) || fail "the ingress answered only once"
	echo "ok through the ingress: $answer"

	address=$(dig +short @127.0.0.1 -p 8600 web.cluster)
	case $address in 10.43.*) echo "ok web.cluster is $address" ;; *) fail "web.cluster is \"$address\"" ;; esac

	patiently "the kernel port" xdp_answers
	ip link show up0 | grep -q xdp || fail "up0 has no XDP program"
	# Nothing in user space listens there, so only the program can have led the request to an instance.
	[ -z "$(ss -Hltn sport = 8081)" ] || fail "a socket listens on port 8081"
	answer=$(xdp_answers) || fail "the kernel port answered only once"
	echo "ok through XDP: $answer"

	meshctl route -address "$1" >route.txt
	cat route.txt
	grep -q "10.5.0.1:8081" route.txt || fail "meshctl route does not show the kernel port"
	grep -q " active " route.txt || fail "meshctl route shows no active instance"
}
