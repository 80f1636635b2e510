#!/bin/sh
# $1 is the number of versions that will remain: 0 on removal, 1 on an upgrade.
if [ "$1" -eq 0 ] && [ -d /run/systemd/system ]; then
	systemctl disable --now meshctl.service meshctl-server.service || true
fi
