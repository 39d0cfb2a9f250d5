#!/bin/sh
# usage: package.sh BINARY
# Packs the binary as a .deb and as a .tar.gz for /usr/local, both in target/dist.
set -eu
umask 022

stage=target/stage
rm -rf $stage target/dist
mkdir -p target/dist
put() { install -D -m 644 "$1" "$stage/$2"; }

install -D -s "$1" $stage/bin/dynamo-node
put deploy/dynamo-node.service lib/systemd/system/dynamo-node.service
put deploy/dynamo-node.sysusers lib/sysusers.d/dynamo-node.conf
for file in README.md LICENSE docs/*.md docs/*.png docs/reference/* deploy/dynamo-node.toml deploy/monitoring/*; do
    put "$file" "share/doc/dynamo-node/$file"
done
for file in bash-completion/completions/dynamo-node zsh/vendor-completions/_dynamo-node \
    fish/vendor_completions.d/dynamo-node.fish; do
    mkdir -p "$stage/share/${file%/*}"
    "$1" completions "${file%%[-/]*}" >"$stage/share/$file"
done
"$1" man $stage/share/man/man1
gzip -9n $stage/share/man/man1/*

cargo-deb --locked -p dynamo-node --no-build --no-strip --output target/dist/

# Below /usr/local, zsh looks in another folder.
mv $stage/share/zsh/vendor-completions $stage/share/zsh/site-functions
name=$("$1" --version | tr ' ' -)-$(uname -m)-linux
# Files only, so that unpacking leaves the modes and links of existing folders alone.
find $stage -type f | sort |
    tar -czf "target/dist/$name.tar.gz" --owner=0 --group=0 --transform "s,^$stage,$name," -T -
echo "target/dist/$name.tar.gz"
