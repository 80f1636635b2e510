# Continues uplinks.sh: turns WireGuard on, one node after the other, and watches the wire between the nodes.

fail() {
  echo "$*"
  exit 1
}

stop_agent() { # NODE
  kill $(cat /tmp/$1.pid)
  wait $(cat /tmp/$1.pid) || true
}

restart_agent() { # NODE FLAG...
  stop_agent $1
  : >/tmp/$1.log
  start_agent "$@"
  patiently grep -q 'data path attached' /tmp/$1.log
}

reports() { # NODE TEXT: whether `meshctl route` shows it
  at $1 meshctl route 2>&1 | tr -s ' \n' ' ' | grep -q "$2"
}

start_capture() {
  : >/tmp/tcpdump.log
  nsenter --net=/run/netns/r /usr/bin/tcpdump -Z root -i br0 --immediate-mode -B 32768 -s 2048 -w /tmp/wire.pcap \
    ip and not net 10.78.0.0/15 and not host 10.77.0.21 2>/tmp/tcpdump.log &
  capture=$!
  patiently grep -q listening /tmp/tcpdump.log
}

stop_capture() {
  kill $capture
  wait $capture || true
}

packets() { # FILTER: how many the capture has
  /usr/bin/tcpdump -Z root -r /tmp/wire.pcap -n -q "$1" 2>/dev/null | wc -l
}

# Probes of any size use the tunnel's port, too. They carry no packet, and their option has the type 4, or 5 in a reply.
TUNNELLED='udp port 6081 and udp[18] != 4 and udp[18] != 5'
# The first is in the instances' pages, the second in a DNS query.
MARKERS='hello.from udp-marker'

allocation() { # NODE: the network namespace of its instance
  prefix=$(ip -n $1 -o link | sed -n 's/^[0-9]*: mc\(....\)mesh0.*/\1/p')
  basename /run/netns/meshctl-$prefix*
}

overlay_address() { # NODE
  ip -n $(allocation $1) -4 route show default | cut -d' ' -f3
}

answers() { # MACHINE ADDRESS:PORT: whether both instances do
  for try in $(seq 10); do at $1 timeout 3 wget -q -O - http://$2/; done 2>/dev/null | sort -u | wc -l | grep -qx 2
}

# Every way into the tunnel and out of it: the uplink in both modes, an allocation's veth, the node's own stack
# as a client and as an instance, and fragments.
use_overlay() {
  patiently answers client 10.77.0.11:8081
  patiently answers client 10.77.0.12:8082
  vip=$(at n1 nslookup -type=a web.cluster $(overlay_address n1) | sed -n 's/^Address: \([0-9.]*\)$/\1/p')
  ask client 10.77.0.11:8081
  ask guest 10.77.0.12:8081
  ask client 10.77.0.11:8082
  ask client 10.77.0.12:8082
  ask $(allocation n1) $vip:80
  ask n2 $vip:80
  at $(allocation n1) nslookup -type=a udp-marker.cluster $(overlay_address n2) 2>&1 | grep -q NXDOMAIN ||
    fail "no answer by UDP from the other node"
  at $(allocation n2) ping -c 1 -W 20 -s 4000 $(overlay_address n1) >/dev/null || fail "no answer to a fragmented ping"
}

echo 'client { wireguard = true }' >/tmp/wireguard.hcl
sed 's/"web"/"host"/; s/"bridge"/"host"/; s/:8081/:8082/' /web.nomad.hcl >/tmp/host.nomad.hcl
at s timeout 300 meshctl job run /tmp/host.nomad.hcl

start_capture
use_overlay
stop_capture
for marker in $MARKERS; do grep -q $marker /tmp/wire.pcap || fail "the capture misses $marker without WireGuard"; done
[ $(packets "$TUNNELLED") -gt 0 ] || fail "the capture misses the tunnel without WireGuard"
echo "without WireGuard, the wire has $(packets "$TUNNELLED") tunnelled packets and the markers"

restart_agent n1 --config /tmp/wireguard.hcl
patiently reports n1 'client.wireguard is enabled here but disabled on n2'
patiently reports n2 'client.wireguard is disabled here but enabled on n1'
start_capture
for address in 10.77.0.11:8081 10.77.0.12:8081; do
  ! answers client $address || fail "$address reaches both instances, but only one node has WireGuard"
done
! at $(allocation n1) ping -c 1 -W 3 $(overlay_address n2) >/dev/null || fail "n1 reaches a node without WireGuard"
stop_capture
[ $(packets "src 10.77.0.11 and $TUNNELLED") = 0 ] || fail "n1 has sent unencrypted packets"
at n1 meshctl route drops | grep tunnel_unencrypted || fail "n1 has not counted the unencrypted packets of n2"
echo "with WireGuard on one node, it sends and accepts nothing unencrypted"

restart_agent n2 --config /tmp/wireguard.hcl
start_capture
use_overlay
stop_capture
for marker in $MARKERS; do ! grep -q $marker /tmp/wire.pcap || fail "$marker is on the wire"; done
[ $(packets "$TUNNELLED") = 0 ] || fail "tunnelled packets are on the wire"
[ $(packets 'ip[6:2] & 0x3fff != 0') = 0 ] || fail "encrypted packets do not fit the MTU"
[ $(packets 'udp port 6082') -gt 1000 ] || fail "the capture misses the encrypted packets"
for node in n1 n2; do
  ! at $node meshctl route | grep -i '^notice:.*wireguard' || fail "$node reports a problem with WireGuard"
done
echo "with WireGuard, the wire has $(packets 'udp port 6082') encrypted packets, no tunnelled one and no marker"

key=$(cat /tmp/n2/wireguard.key)
[ $(stat -c %a /tmp/n2/wireguard.key) = 600 ] || fail "others can read the private key"
stop_agent n2
ask client 10.77.0.12:8081
echo 'client { uplink_mode = "tc" }' >/tmp/tc.hcl
start_agent n2 --config /tmp/wireguard.hcl --config /tmp/tc.hcl
patiently reports n2 'uplink mode: tc'
patiently reports n2 web
[ "$(cat /tmp/n2/wireguard.key)" = "$key" ] || fail "the key has changed"
ask client 10.77.0.12:8081
ask guest 10.77.0.12:8081
echo "WireGuard outlasts its agent, and the bond works in TC mode"

# Events take programs of their own, which need more stack.
nsenter --net=/run/netns/n2 meshctl route flows --follow >/tmp/events.log 2>&1 &
events=$!
has_events() {
  kill -0 $events || fail "no flow events"
  answers client 10.77.0.12:8081 && grep -q 10.78.0.2 /tmp/events.log
}
patiently has_events
ask client 10.77.0.12:8081
echo "the programs with flow events load and forward"

has_device() { # NODE
  ip -n $1 -o link | grep -q 'mc....wg'
}
has_device n1 && has_device n2 || fail "no WireGuard device"
gone=$(overlay_address n1)
stop_agent n1
at n1 meshctl agent purge --data-dir /tmp/n1 --pin-root /sys/fs/bpf/uplinks
! has_device n1 || fail "the purge has left the WireGuard device"
is_unreachable() {
  ! ip -n n2 route get $gone >/dev/null 2>&1
}
patiently is_unreachable
echo "packets for a node that is down do not take the default route"
restart_agent n2
! has_device n2 || fail "the WireGuard device is left without its setting"
# The agent removes the route when it has the routing, which comes after the data path is attached.
is_routed() {
  ! is_unreachable
}
patiently is_routed
echo "a purge removes the WireGuard device, and so does turning it off"
