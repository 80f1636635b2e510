#!/bin/sh
# Builds the client commands for macOS, and packs one tarball for each architecture. Run it in the repository's root.
# Elsewhere than on a Mac, it needs zig, cargo-zigbuild and Rust's standard library for the target.
#
#   macos-client.sh DIRECTORY aarch64|x86_64...
set -eu

if [ $# -lt 2 ]; then
	echo "usage: $0 DIRECTORY aarch64|x86_64..." >&2
	exit 1
fi
dist=$1
shift
version=$(cargo pkgid --package meshctl | sed 's/.*[@#]//')
build=zigbuild
[ "$(uname)" != Darwin ] || build=build
work=$(mktemp -d)
trap 'rm -r "$work"' EXIT

mkdir -p "$dist"
for arch; do
	target=$arch-apple-darwin
	cargo "$build" --locked --release --target "$target" --package meshctl \
		--no-default-features --features client --bin meshctl-client
	name=meshctl-client-$version-macos-$arch
	mkdir "$work/$name"
	cp "${CARGO_TARGET_DIR:-target}/$target/release/meshctl-client" "$work/$name/meshctl"
	cp LICENSE "$work/$name"
	tar -czf "$dist/$name.tar.gz" -C "$work" "$name"
done
cd "$dist"
shasum -a 256 meshctl-client-*.tar.gz >SHA256SUMS
