#!/usr/bin/env bash
# Builds a Debian package from a prebuilt binary: deploy/debian/build.sh target/release/ff OUTPUT-DIR
set -euo pipefail
ff=$(realpath "$1")
mkdir -p "$2"
output=$(realpath "$2")
cd "$(dirname "$0")/../.."

# A later commit gets a higher version.
version=$("$ff" --version | cut -d ' ' -f 2)
if commit=$(TZ=UTC git log -1 --date=format-local:%Y%m%d%H%M --format=%cd.%h 2>/dev/null); then version+=+$commit; fi
date=$(git log -1 --format=%cD 2>/dev/null || date -R)

tree=$output/tree
rm -rf "$tree"
mkdir -p "$tree"
cp -r deploy/debian deploy/systemd deploy/examples deploy/mount.fs3.8 docs README.md CHANGELOG.md "$tree"
rm "$tree/debian/build.sh"
cp "$ff" "$tree/ff"
nccl=$(dirname "$ff")/libffnccl.so
[ ! -e "$nccl" ] || cp "$nccl" "$tree"
python3 deploy/release/notices.py "$tree" firefly-cli firefly-nccl
cat > "$tree/debian/changelog" <<END
firefly ($version) unstable; urgency=medium

  * A build of this release; docs/status.md says what works.

 -- $(sed -n 's/^Maintainer: //p' deploy/debian/control)  $date
END
command -v dh > /dev/null || { echo "debhelper is missing: deploy/setup.sh deb installs it" >&2; exit 1; }
# Nothing is compiled, so build dependencies are not checked.
(cd "$tree" && dpkg-buildpackage --build=binary --unsigned-changes --no-check-builddeps) > "$output/log" 2>&1 ||
    { cat "$output/log" >&2; exit 1; }
rm -r "$tree" "$output/log" "$output"/firefly_"$version"_*.{buildinfo,changes}
ls "$output"/firefly_"$version"_*.deb
