#!/bin/sh
# An upgrade restarts the units that run. The agent's tasks keep running. Data in /var/lib/meshctl always stays.
if [ -d /run/systemd/system ]; then
	systemctl daemon-reload || true
	if [ "$1" -ge 1 ]; then
		# A server without a quorum never becomes ready, which must not hold up rpm.
		timeout 120 systemctl try-restart meshctl-server.service meshctl.service || true
	fi
fi
