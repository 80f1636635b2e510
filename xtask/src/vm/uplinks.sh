#!/bin/busybox sh
# Two nodes whose uplinks are a VLAN and a bond. Each leads clients to instances on both. The first has jumbo frames.
#
#   client 10.78.0.2 ── r ─┬─ VLAN 100 ── n1 eth0.100 10.77.0.11
#                          ├─ eth0, eth1 ── n2 bond0 10.77.0.12 ── VLAN 5 ── guest 10.79.0.2
#                          └─ s 10.77.0.21, the server
set -e

ip() { # the whole one; busybox has its own
  /usr/sbin/ip "$@"
}

at() { # MACHINE COMMAND...
  machine=$1
  shift
  nsenter --net=/run/netns/$machine "$@"
}

wire() { # MACHINE INTERFACE PORT: a cable to the router: frames have whole checksums and carry their tags
  ip link add $3 netns r type veth peer name $2 netns $1
  for end in "$1 $2" "r $3"; do
    set -- $end
    at $1 /usr/sbin/ethtool -K $2 tx off txvlan off gro on >/dev/null
    ip -n $1 link set $2 up
  done
}

address() { # MACHINE INTERFACE ADDRESS GATEWAY
  ip -n $1 addr add $3/24 dev $2
  ip -n $1 link set $2 up
  [ -z "$4" ] || ip -n $1 route add default via $4
}

patiently() { # COMMAND...: until it succeeds, but not forever, so that the logs are shown
  for try in $(seq 300); do
    "$@" && return
    sleep 1
  done
  echo "waited in vain for: $*"
  exit 1
}

for machine in r client guest s n1 n2; do
  ip netns add $machine
  ip -n $machine link set lo up
done
ip -n r link add br0 type bridge
address r br0 10.77.0.1
at r sysctl -w net.ipv4.ip_forward=1
wire client eth0 client
address r client 10.78.0.1
address client eth0 10.78.0.2 10.78.0.1
wire s eth0 s
address s eth0 10.77.0.21 10.77.0.1

wire n1 eth0 n1
ip -n n1 link set eth0 mtu 9001
ip -n r link set n1 mtu 9001
ip -n n1 link add link eth0 name eth0.100 type vlan id 100
ip -n r link add link n1 name n1.100 type vlan id 100
ip -n r link set n1.100 up
address n1 eth0.100 10.77.0.11 10.77.0.1

ip -n n2 link add bond0 type bond mode active-backup miimon 100
for number in 0 1; do
  wire n2 eth$number n2-$number
  ip -n n2 link set eth$number down
  ip -n n2 link set eth$number master bond0
  # A veth takes frames that a program sends back only from a peer with a program of its own.
  ip -n r link set dev n2-$number xdp object /pass.bpf.o section xdp.frags
done
address n2 bond0 10.77.0.12 10.77.0.1
ip -n n2 link add link bond0 name bond0.5 type vlan id 5
address n2 bond0.5 10.79.0.1
ip -n r link add link n2-0 name n2-0.5 type vlan id 5
ip -n r link set n2-0.5 netns guest
address guest n2-0.5 10.79.0.2 10.79.0.1
for port in s n1.100 n2-0 n2-1; do ip -n r link set $port master br0; done

at s meshctl server init --data-dir /tmp/s --name s --rpc 10.77.0.21:4647 >/tmp/s.log 2>&1 &
make_token() {
  at s meshctl token create --role agent --uses 2 --ttl 10m >/tmp/token 2>/dev/null
}
patiently make_token
start_agent() { # NODE FLAG...
  node=$1
  shift
  case $node in
  n1) set -- --advertise 10.77.0.11 --uplink eth0.100 "$@" ;;
  n2) set -- --advertise 10.77.0.12 --uplink bond0 "$@" ;;
  esac
  nsenter --net=/run/netns/$node meshctl agent run --data-dir /tmp/$node --name $node --pin-root /sys/fs/bpf/uplinks \
    --servers 10.77.0.21:4647 --token $(cat /tmp/token) "$@" >/tmp/$node.log 2>&1 &
  echo $! >/tmp/$node.pid
}
for node in n1 n2; do
  start_agent $node
  patiently grep -qs 'data path attached' /tmp/$node.log
done
nodes_are_ready() {
  [ "$(at s meshctl node status 2>/dev/null | grep -c ready)" = 2 ]
}
patiently nodes_are_ready
at s timeout 300 meshctl job run /web.nomad.hcl

for node in n1 n2; do at $node meshctl route; done
ask() { # MACHINE ADDRESS:PORT: both instances answer, one of them through the tunnel, and large pages come whole
  for try in $(seq 20); do at $1 timeout 20 wget -q -O - http://$2/; done >/tmp/pages
  for instance in 'web\[0\]' 'web\[1\]'; do
    grep -q "$instance" /tmp/pages || { echo "$1 had no answer of $instance from $2"; exit 1; }
  done
  for try in 1 2 3 4; do
    bytes=$(at $1 timeout 60 wget -q -O - http://$2/large | wc -c)
    [ "$bytes" = 1000000 ] || { echo "$1 got $bytes bytes from $2"; exit 1; }
  done
  echo "$1 reaches both instances by $2"
}
ask client 10.77.0.11:8081
ask client 10.77.0.12:8081
ask guest 10.77.0.12:8081

. /wireguard.sh
