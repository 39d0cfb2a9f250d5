#!/bin/sh
# usage: rocksdb.sh FOLDER OPT_LEVEL
# Compiles the RocksDB sources of the librocksdb-sys crate below FOLDER, unless they are there
# already, and prints the folder to set as ROCKSDB_LIB_DIR. Run it from the workspace.
#
# The crate's own build script compiles 343 files one by one, which mostly parses the same headers
# again, and does so anew for each profile and feature set. Here the files are included in a few
# large units, once per machine. An interrupted build keeps its finished units.
set -eu

files_per_unit=24
kib_per_job=2000000
# Parts that the node never calls. The linker drops the C API's wrappers for them; a new use
# shows as an undefined symbol.
unused='^(tools/|test_util/transaction|util/build_version|utilities/(agg_merge|backup|blob_db'
unused="$unused|cache_dump|cassandra|env_mirror|fault_injection|option_change"
unused="$unused|persistent_cache|secondary_index|simulator_cache|sorted_run"
unused="$unused|transactions/(lock|optimistic|pessimistic|transaction_|write_)))"

host=$(rustc -vV | sed -n 's/^host: //p')
metadata=$(cargo metadata --quiet --locked --format-version 1 --filter-platform "$host")
crate_folder() {
    printf '%s' "$metadata" | grep -o "\"manifest_path\":\"[^\"]*/$1[^\"/]*/Cargo.toml" |
        sed 's/^"manifest_path":"//; s,/Cargo.toml$,,'
}
sys=$(crate_folder librocksdb-sys)
lz4=$(crate_folder lz4-sys)/liblz4/lib

# The definitions are those of the crate's build script for Linux with the feature lz4.
flags="-std=c++20 -O$2 -w -fPIC -ffunction-sections -fdata-sections -include cstdint -DNDEBUG -DLZ4
    -DHAVE_ALIGNED_NEW -DHAVE_UINT128_EXTENSION -DOS_LINUX -DROCKSDB_PLATFORM_POSIX
    -DROCKSDB_LIB_IO_POSIX -DROCKSDB_SCHED_GETCPU_PRESENT -DROCKSDB_AUXV_GETAUXVAL_PRESENT
    -DROCKSDB_FALLOCATE_PRESENT -DROCKSDB_RANGESYNC_PRESENT"
# RocksDB chooses its CRC code when it is compiled.
if grep -qw sse4_2 /proc/cpuinfo; then flags="$flags -msse4.2"; fi
cxx=${CXX:-c++}

key=$(echo "${sys##*/} $($cxx --version) $flags $unused $files_per_unit" | sha256sum | cut -c1-12)
mkdir -p "$1/$key"
cd "$1/$key"
pwd
exec 9>lock
flock 9
[ ! -e librocksdb.a ] || exit 0

{ grep -Ev "$unused" "$sys/rocksdb_lib_sources.txt" && echo build_version.cc; } |
    awk -v n="$files_per_unit" 'NF { print "#include \"" $1 "\"" > sprintf("%02d.cc", (i++) / n + 1) }'
set -- ./*.cc
units=$#
memory=$(awk '/^MemAvailable/ { print $2 }' /proc/meminfo)
case ${CARGO_BUILD_JOBS:-} in [1-9]*) jobs=$CARGO_BUILD_JOBS ;; *) jobs=$(nproc) ;; esac
[ "$((memory / kib_per_job))" -ge "$jobs" ] || jobs=$((memory / kib_per_job))
[ "$jobs" -ge 1 ] || jobs=1

echo "   Compiling RocksDB ${sys##*+} in $units units, $jobs at a time" >&2
export cxx flags sys lz4 units
# shellcheck disable=SC2016 # The inner shell expands these.
printf '%s\n' "$@" | xargs -P "$jobs" -n 1 sh -ec '
    [ ! -e "$0.o" ] || exit 0
    $cxx $flags -I"$sys/rocksdb/include" -I"$sys/rocksdb" -I"$sys" -I"$lz4" -c "$0" -o "$0.part" ||
        exit 255
    mv "$0.part" "$0.o"
    set -- ./*.o
    echo "    Compiled RocksDB unit $# of $units"' >&2
ar crs library.part ./*.o
mv library.part librocksdb.a
rm ./*.o ./*.cc
