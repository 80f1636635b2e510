#!/bin/sh
# A first installation starts nothing, because there is no configuration yet.
if [ -d /run/systemd/system ]; then
	systemctl daemon-reload || true
fi
