#!/usr/bin/env bash
# The files of `make install` and of the archive, with their installer: deploy/archive/stage.sh FF NEW-DIRECTORY
# Further arguments are the absolute paths of additional documents.
set -euo pipefail
ff=$(realpath "$1")
umask 022
mkdir "$2"
stage=$(realpath "$2")
cd "$(dirname "$0")/../.."

install -t "$stage" deploy/archive/install.sh
root=$stage/root
share=$root/usr/local/share

install -D --strip "$ff" "$root/usr/local/bin/ff"
nccl=$(dirname "$ff")/libffnccl.so
[ ! -e "$nccl" ] || install -D --strip -m 644 -t "$root/usr/local/lib/firefly" "$nccl"
# mount(8) looks for its helpers only in /sbin.
install -d "$root/sbin"
ln -s /usr/local/bin/ff "$root/sbin/mount.fs3"

install -D -m 644 -t "$root/etc/systemd/system" deploy/systemd/*.service
install -D -t "$root/usr/local/lib/systemd/system-generators" deploy/systemd/firefly-generator
install -D -m 644 deploy/systemd/logind.conf "$root/usr/local/lib/systemd/logind.conf.d/firefly.conf"

"$ff" man "$share/man/man1" > /dev/null
install -D -m 644 -t "$share/man/man8" deploy/mount.fs3.8
"$ff" completion bash | install -D -m 644 /dev/stdin "$share/bash-completion/completions/ff"
"$ff" completion zsh | install -D -m 644 /dev/stdin "$share/zsh/site-functions/_ff"
"$ff" completion fish | install -D -m 644 /dev/stdin "$share/fish/vendor_completions.d/ff.fish"

install -D -m 644 -t "$share/doc/firefly" README.md CHANGELOG.md LICENSE "${@:3}"
install -D -m 644 -t "$share/doc/firefly/examples" deploy/examples/*.toml
cp -r --no-preserve=mode docs "$share/doc/firefly"

install -D -t "$root/usr/local/lib/firefly" deploy/archive/uninstall.sh deploy/systemd/services.sh
install -D -m 644 deploy/systemd/logrotate.conf "$root/etc/logrotate.d/firefly-mount"
# The installer and the uninstaller read this list, which includes itself.
manifest=$root/usr/local/lib/firefly/manifest
touch "$manifest"
find "$root" ! -type d -printf '/%P\n' | LC_ALL=C sort > "$manifest"
