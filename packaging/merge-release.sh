#!/bin/sh
# Merges the outputs of `cargo xtask dist --arch` and macos-client.sh into the files to publish: one SHA256SUMS for all,
# and an install.sh that knows where they will be.
#
#   merge-release.sh VERSION URL NEW_DIRECTORY DIST_DIRECTORY...
set -eu

fail() {
	printf 'error: %s\n' "$*" >&2
	exit 1
}

[ $# -ge 4 ] || fail "usage: $0 VERSION URL NEW_DIRECTORY DIST_DIRECTORY..."
version=$1
url=$2
release=$3
shift 3
case $url in *[!A-Za-z0-9:/._+%-]*) fail "invalid URL $url: use only letters, digits and :/._+%-" ;; esac
for dist; do
	(cd "$dist" && sha256sum --check --quiet SHA256SUMS) || fail "$dist is damaged: build it again"
	grep -qF -e " meshctl-$version-linux-" -e " meshctl-client-$version-macos-" "$dist/SHA256SUMS" ||
		fail "$dist has no files of $version: the tag must name the version in Cargo.toml"
done

mkdir "$release"
for dist; do cp "$dist"/* "$release"; done
cd "$release"
sed -i "s|^RELEASE_URL=.*|RELEASE_URL=$url|" install.sh
rm SHA256SUMS
sums=$(sha256sum -- *)
printf '%s\n' "$sums" >SHA256SUMS
