#!/bin/sh
# usage: run.sh FOLDER [STEP...]    (as root, through `./dev test fresh`)
# Follows the documentation on bare Debian 12 and 13 systems, with a clone of the last commit.
#   setup    what ./dev installs or names: as root, with sudo, with neither
#   demo     from a fresh clone to the first token
#   package  ./dev package, then the step service
#   service  the packages of the last step package, under a running systemd
#   install  cargo install --git
#   ci       .ci/run (only when named)
# The systems share this machine's network, local CA certificates and Rust toolchain, and need the
# ports 8000, 8001 and 7600 to 7603. cases.sh runs inside them. Logs stay in FOLDER.
set -eu
work=$1
shift
[ $# -gt 0 ] || set -- setup demo package install
root=$work/root
mkdir -p "$work/dist"
exec 9>"$work/lock"
flock 9
passed=0 failed=0

# usage: bare SUITE. Makes $root a minimal system, without compilers or Python.
bare() {
    suite=$1
    if [ ! -d "$work/$suite" ]; then
        rm -rf --one-file-system "$work/draft"
        debootstrap --variant=minbase "$suite" "$work/draft" >"$work/debootstrap.log" ||
            { tail "$work/debootstrap.log" && exit 1; }
        mv "$work/draft" "$work/$suite"
    fi
    rm -rf --one-file-system "$root"
    cp -a "$work/$suite" "$root"
    [ ! -d /usr/local/share/ca-certificates ] || cp -rL /usr/local/share/ca-certificates "$root/usr/local/share"
    git clone --quiet --no-hardlinks . "$root/src"
    cp tests/fresh/cases.sh "$root/cases.sh"
}

container() {
    systemd-nspawn --quiet --register=no --keep-unit --console=pipe --machine "fresh-$$" --directory "$root" \
        --bind-ro "$(rustc --print sysroot):/opt/rust" --bind "$work/dist:/dist" "$@" </dev/null
}

inside() { container --as-pid2 bash /cases.sh "$@"; }

# As inside, but with systemd as process 1.
booted() {
    inside apt_install systemd dbus || return
    cat >"$root/etc/systemd/system/case.service" <<UNIT
[Unit]
SuccessAction=exit
FailureAction=exit
[Service]
Type=oneshot
ExecStart=bash /cases.sh $*
ExecStart=touch /passed
StandardOutput=file:/case.log
UNIT
    container --boot -- systemd.unit=case.service
    cat "$root/case.log" && [ -e "$root/passed" ]
}

# usage: check SUITE inside|booted CASE
check() {
    bare "$1"
    log=$work/$1-$3.log
    if "$2" "$3" >"$log" 2>&1; then
        passed=$((passed + 1))
        echo "ok $1 $3"
        sed -n 's/^measured:/   /p' "$log"
    else
        failed=$((failed + 1))
        tail -n 30 "$log"
        echo "FAILED $1 $3 (see $log)"
    fi
}

service() {
    check bookworm booted deb
    check trixie booted tarball
}

for step in "$@"; do
    case $step in
    setup)
        for name in empty_as_root clang_with_sudo llvm_without_root; do
            check bookworm inside $name
            check trixie inside $name
        done
        ;;
    demo) check bookworm inside demo ;;
    package) check bookworm inside package; service ;;
    service) service ;;
    install) check trixie inside cargo_install ;;
    ci) check trixie inside ci ;;
    *) printf 'error: unknown step: %s\nhelp: one of: setup, demo, package, service, install, ci\n' "$step" >&2; exit 1 ;;
    esac
done
rm -rf --one-file-system "$root"
echo "$passed passed, $failed failed, 0 skipped"
[ "$failed" = 0 ]
