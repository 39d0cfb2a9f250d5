# shellcheck shell=sh
# Sourced by ./dev: finds out what this machine lacks, and installs or names it.
# A check tries the thing out; a file name or an installed package proves too little.
: "${cache:?}"

rust_min=$(sed -n 's/^rust-version = "1\.\([0-9]*\)"/\1/p' Cargo.toml)

have() { command -v "$1" >/dev/null 2>&1; }

# RocksDB needs C++20 as of GCC 11. rustc links with cc.
compilers_work() {
    have cc && have ar && echo '#include <stdio.h>' | ${CC:-cc} -x c -c -o "$probe" - &&
        ${CXX:-c++} -std=c++20 -x c++ -o "$probe" - <<'CODE'
#include <bit>
enum class E { a };
int main() { using enum E; return std::popcount(unsigned(a)); }
CODE
}

# The names and folders that bindgen searches (the clang-sys crate, loading at run time).
libclang_candidates() {
    if [ -f "${LIBCLANG_PATH:-}" ]; then
        echo "$LIBCLANG_PATH"
        return
    fi
    if [ -n "${LIBCLANG_PATH:-}" ]; then
        echo "$LIBCLANG_PATH"
    else
        "${LLVM_CONFIG_PATH:-llvm-config}" --libdir || true
        echo "${LD_LIBRARY_PATH:-}:${LIBRARY_PATH:-}" | tr : '\n'
        printf '%s\n' /usr/local/llvm*/lib* /usr/local/lib*/*/*/ /usr/local/lib*/*/ /usr/local/lib* \
            /usr/lib*/*/*/ /usr/lib*/*/ /usr/lib*
    fi | while IFS= read -r folder; do
        for file in "${folder%/}"/libclang.so* "${folder%/}"/libclang-[0-9]*.so*; do
            [ ! -f "$file" ] || echo "$file"
        done
    done
}

# Whether this libclang loads and finds the headers that RocksDB's C API includes.
libclang_parses() {
    printf '#include <%s.h>\n' stdarg stdbool stddef stdint >"$probe.h"
    cc -x c -o "$probe" - -x none "$1" -Wl,-rpath,"${1%/*}" <<'CODE' || return
void *clang_createIndex(int, int);
void *clang_parseTranslationUnit(void *, char *, char **, int, void *, unsigned, unsigned);
unsigned clang_getNumDiagnostics(void *);
int main(int argc, char **argv) {
    void *unit = clang_parseTranslationUnit(clang_createIndex(0, 1), 0, argv + 1, argc - 1, 0, 0, 0);
    return !unit || clang_getNumDiagnostics(unit);
}
CODE
    # bindgen also takes the headers of a clang program, where there is one.
    headers=$("${CLANG_PATH:-clang}" -print-resource-dir || true)
    "$probe" "$probe.h" ${headers:+"-isystem$headers/include"}
}

# Sets $libclang. Without a compiler, a library counts until it can be tried.
find_libclang() {
    libclang=$(libclang_candidates | while IFS= read -r file; do
        if ! compilers_work || libclang_parses "$file"; then echo "$file" && break; fi
    done)
    [ -n "$libclang" ]
}

# Whether the machine has what we need of this Debian package.
provided() {
    case $1 in
    g++) compilers_work ;;
    libclang-dev) find_libclang ;;
    ca-certificates) [ -s "${SSL_CERT_FILE:-/etc/ssl/certs/ca-certificates.crt}" ] || [ -s /etc/pki/tls/cert.pem ] || [ -s /etc/ssl/ca-bundle.pem ] ;;
    python3-venv) python3 -c 'import ensurepip, venv' ;;
    libnuma1 | libibverbs1) python3 -c "import ctypes; ctypes.CDLL('${1%1}.so.1')" ;;
    python3-dev) python3 -c 'import os, sysconfig; os.stat(sysconfig.get_path("include") + "/Python.h")' ;;
    libssl-dev) echo '#include <openssl/sha.h>' | cc -E -o "$probe" - ;;
    iproute2) have ip && have tc ;;
    nftables) have nft ;;
    chromium-driver) have chromedriver ;;
    xz-utils) have xz ;;
    qemu-system-x86) have qemu-system-x86_64 ;;
    busybox-static) have busybox && ! ldd "$(command -v busybox)" ;;
    ibverbs-providers) [ -e /etc/libibverbs.d/rxe.driver ] ;;
    dpkg-dev) have dpkg-shlibdeps ;;
    systemd-container) have systemd-nspawn ;;
    *) have "$1" ;;
    esac
}

# Sets $missing to those of the packages that are not provided.
check_packages() {
    missing=
    probe=$cache/probe.$$
    for package in "$@"; do
        provided "$package" || missing="$missing $package"
    done >"$cache/checks.log" 2>&1
    rm -f "$probe" "$probe.h"
    case "$missing" in *g++*)
        [ -z "${CC:-}${CXX:-}" ] ||
            fail "CC='${CC:-}' CXX='${CXX:-}' cannot compile C and C++20 (see $cache/checks.log)" "unset them, or set them to GCC 11 or newer"
        ;;
    esac
    case "$missing" in *libclang*)
        [ -z "${LIBCLANG_PATH:-}" ] ||
            fail "LIBCLANG_PATH=$LIBCLANG_PATH has no working libclang" "unset it, or set it to the folder of libclang.so"
        ;;
    esac
}

# Installs those of the Debian packages that are missing, or fails and names them.
need() {
    check_packages "$@"
    [ -n "$missing" ] || return 0
    have apt-get || fail "missing packages:$missing" "these are Debian's names; install their equivalents and run this again"
    install="apt-get install -y --no-install-recommends$missing"
    sudo=
    [ "$(id -u)" = 0 ] || sudo=sudo
    say "needs the packages$missing"
    $sudo true 2>/dev/null || fail "missing packages:$missing" "run as root: apt-get update && $install"
    say "installing them"
    # One broken third-party source fails the update, but not the installation.
    $sudo sh -c "apt-get update; DEBIAN_FRONTEND=noninteractive $install -o DPkg::Lock::Timeout=120" >"$cache/apt.log" 2>&1 ||
        fail "apt-get could not install$missing: $(tail -n 1 "$cache/apt.log")" "see $cache/apt.log, check the network and run this again"
    check_packages "$@"
    [ -z "$missing" ] || fail "installed, but too old or broken:$missing (see $cache/checks.log)" "use Debian 12, Ubuntu 22.04 or newer"
}

# As need, for packages without which tests skip themselves: who cannot install goes on without them.
want() {
    check_packages "$@"
    [ -n "$missing" ] || return 0
    if have apt-get && { [ "$(id -u)" = 0 ] || sudo true 2>/dev/null; }; then need "$@"; fi
}

rust_is_new() {
    minor=$(cargo --version 2>/dev/null | sed -n 's/^cargo 1\.\([0-9]*\)\..*/\1/p')
    [ "${minor:-0}" -ge "$rust_min" ]
}

install_rust() {
    remedy="install Rust 1.$rust_min or newer (https://rustup.rs) and run this again"
    say "installing Rust with rustup, which adds it to PATH in your shell profile"
    curl --proto '=https' --tlsv1.2 -sSf https://sh.rustup.rs -o "$cache/rustup.sh" ||
        fail "cannot download rustup" "$remedy"
    sh "$cache/rustup.sh" -y -q --profile minimal --component clippy --component rustfmt >"$cache/rustup.log" 2>&1 ||
        fail "rustup failed (see $cache/rustup.log)" "$remedy"
    hash -r
    rust_is_new || fail "cargo is older than 1.$rust_min" "run: rustup update stable && rustup default stable"
}

# Provides what every build needs, and the packages named.
setup() {
    [ "$(uname -s)" = Linux ] || fail "dynamo-node runs on Linux only" "use a Linux machine or VM"
    for folder in "$cache" "$CARGO_TARGET_DIR"; do
        { mkdir -p "$folder" && [ -w "$folder" ]; } ||
            fail "cannot write to $folder" "fix its permissions, or set XDG_CACHE_HOME to another folder"
    done
    free=$(df -Pm "$CARGO_TARGET_DIR" | awk 'NR == 2 { print $4 }')
    [ -e "$CARGO_TARGET_DIR/debug" ] || [ "$free" -ge 4096 ] ||
        fail "the build needs 4096 MiB in $CARGO_TARGET_DIR, and $free MiB are free" "free some space, or set XDG_CACHE_HOME to a folder on another disk"
    rust_is_new || PATH="${CARGO_HOME:-$HOME/.cargo}/bin:$PATH"
    rust_is_new || set -- "$@" curl
    need g++ libclang-dev ca-certificates "$@"
    # The build uses the library that was tried.
    export LIBCLANG_PATH="$libclang"
    rust_is_new || install_rust
    say "set-up is complete"
}

# usage: cargo_tool NAME VERSION. Puts it on PATH. Unoptimised, it compiles in minutes and runs for seconds.
cargo_tool() {
    PATH="$cache/tools/$1-$2/bin:$PATH"
    [ ! -x "$cache/tools/$1-$2/bin/$1" ] || return 0
    say "compiling $1 $2 (once)"
    env -u CARGO_TARGET_DIR CARGO_PROFILE_DEV_DEBUG=false \
        cargo install --quiet --debug --locked --root "$cache/tools/$1-$2" "$1@$2" ||
        fail "cannot install $1" "see the messages above"
}

# usage: python_tool NAME VERSION. Puts it on PATH.
python_tool() {
    venv=$cache/tools/$1-$2
    PATH="$venv/bin:$PATH"
    [ ! -x "$venv/bin/$1" ] || return 0
    say "installing $1 $2 (once)"
    { python3 -m venv "$venv" && "$venv/bin/pip" install --quiet --disable-pip-version-check "$1==$2"; } ||
        fail "cannot install $1" "see the messages above"
}

# usage: conda_tool PROGRAM PACKAGE. Puts it on PATH from conda-forge, if micromamba is there.
conda_tool() {
    if have "$1"; then return 0; fi
    folder=$cache/tools/$1
    if [ ! -e "$folder/complete" ]; then
        have micromamba || return 0
        say "installing $1 (once)"
        rm -rf "$folder"
        micromamba create -qy -p "$folder" -c conda-forge "$2" >&2 || fail "cannot install $1" "see the messages above"
        touch "$folder/complete"
    fi
    PATH=$PATH:$folder/bin
}
