#!/bin/sh
# Runs `meshctl dev -example` from the PATH, in the current directory, and sends traffic through it.
set -eu
# shellcheck source=xtask/src/dist/acceptance/traffic.sh
. "$(dirname "$0")/traffic.sh"

lay_out_client
started=$(date +%s)
meshctl dev -example -uplink up0 -data-dir "$PWD/data" >dev.log 2>&1 &
dev=$!
finish() {
	status=$?
	{ kill $dev && wait $dev; } || status=1
	[ $status -eq 0 ] || cat dev.log
	exit $status
}
trap finish EXIT
answers_or_ended() { ingress_answers || ! kill -0 $dev; }
patiently "the first answer" answers_or_ended
kill -0 $dev || fail "meshctl dev has ended"
echo "ok $(meshctl version) on $(uname -m), kernel $(uname -r): first answer after $(($(date +%s) - started)) s"
check_traffic 127.0.0.1:4646
