# The architectures of a release, and how programs are built for them. Sourced by the other scripts.
# shellcheck shell=bash disable=SC2034

# This machine's architecture comes last, so that its image keeps the tag in the local engine.
architectures=(aarch64 x86_64)
[ "$(uname -m)" != aarch64 ] || architectures=(x86_64 aarch64)

# The release files link glibc dynamically, so that they resolve names as their machine does. They
# need this version or a later one.
oldest_glibc=2.28
sysroots="${XDG_CACHE_HOME:-$HOME/.cache}/weida/glibc-$oldest_glibc"

# Selects the architecture $1, and sets these variables:
#
#   arch, triple   its name in `uname -m`, and its Rust target
#   debian_arch    its name in Debian packages and container images
#   loader         the path of its dynamic loader
#   sysroot        the folder with its headers and libraries of the oldest glibc
#   cross_prefix   the prefix of its gcc and binutils; empty on a machine of this architecture
#   emulator       the command that runs its programs; empty likewise
select_arch() {
    case "$1" in
        x86_64 | amd64) arch=x86_64 debian_arch=amd64 loader=/lib64/ld-linux-x86-64.so.2 ;;
        aarch64 | arm64) arch=aarch64 debian_arch=arm64 loader=/lib/ld-linux-aarch64.so.1 ;;
        *) echo "$0: unsupported architecture $1; choose x86_64 or aarch64" >&2; exit 2 ;;
    esac
    triple="$arch-unknown-linux-gnu" sysroot="$sysroots/$arch-conda-linux-gnu/sysroot"
    cross_prefix='' emulator=()
    if [ "$arch" != "$(uname -m)" ]; then cross_prefix="$arch-linux-gnu-" emulator=("qemu-$arch"); fi
}

# Selects the architecture of the program $1.
select_arch_of() {
    case "$(LC_ALL=C readelf --file-header "$1")" in
        *X86-64*) select_arch x86_64 ;;
        *AArch64*) select_arch aarch64 ;;
        *) echo "$0: $1 is not a program for x86_64 or aarch64" >&2; exit 2 ;;
    esac
}

# Exits unless the command $1 exists. $2 names its Debian packages.
require_tool() {
    command -v "$1" >/dev/null || { echo "$0: $1 is not installed; run: apt-get install $2" >&2; exit 1; }
}

# The image has these libraries, and the emulator loads them.
require_libraries() {
    [ -e "$loader" ] && [ -e "/lib/$arch-linux-gnu/libgcc_s.so.1" ] && return
    echo "$0: Debian's C library for $debian_arch is not installed; run:" \
        "dpkg --add-architecture $debian_arch && apt-get update" \
        "&& apt-get install libc6:$debian_arch libgcc-s1:$debian_arch" >&2
    exit 1
}

require_emulator() {
    [ -n "$cross_prefix" ] || return 0
    require_tool "${emulator[0]}" qemu-user
    require_libraries
}

require_compiler() {
    [ -n "$cross_prefix" ] || return 0
    require_tool "${cross_prefix}gcc" "gcc-${arch/_/-}-linux-gnu libc6-dev-$debian_arch-cross"
    [ -d "$(rustc --print target-libdir --target "$triple")" ] \
        || { echo "$0: Rust's library for $triple is not installed; run: rustup target add $triple" >&2; exit 1; }
}

require_sysroot() {
    [ -d "$sysroot" ] && return
    echo "$0: glibc $oldest_glibc is not installed; run: micromamba create -p $sysroots" \
        "-c conda-forge" sysroot_linux-{64,aarch64}="$oldest_glibc" >&2
    exit 1
}

# Builds the program that these arguments of `cargo rustc` name, for the selected architecture.
build_program() (
    local linker="CARGO_TARGET_${triple//-/_}_LINKER"
    if [ -n "$cross_prefix" ]; then export "${linker^^}=${cross_prefix}gcc"; fi
    cargo rustc --locked --target "$triple" "$@"
)

# Like `build_program`, against the oldest glibc.
build_portable() (
    # Debian's gcc searches its own folders before those of a sysroot, unless they are named. Its
    # libgcc_s refers to a later glibc, but the program will load that of its own machine.
    local flags=("--sysroot=$sysroot" "-B$sysroot/usr/lib64" "-Wl,--allow-shlib-undefined")
    # AWS-LC and mimalloc are written in C.
    export "CFLAGS_${triple//-/_}=${flags[*]} -isystem $sysroot/usr/include"
    build_program "$@" -- "${flags[@]/#/-Clink-arg=}"
)

# Prints the highest version of glibc's symbols that the program $1 uses. For packed relocations,
# which need 2.36, that is `ABI_DT_RELR`.
needed_glibc() {
    LC_ALL=C readelf --wide --version-info "$1" | sed -n 's/.* Name: GLIBC_\([^ ]*\).*/\1/p' | sort -V | tail -n 1
}

# Exits unless the program $1 is linked dynamically, and runs with the oldest glibc.
check_portable() {
    local needed
    needed="$(needed_glibc "$1")"
    [ -n "$needed" ] || { echo "$0: $1 does not link glibc dynamically" >&2; exit 1; }
    printf '%s\n' "$needed" "$oldest_glibc" | sort -V -C \
        || { echo "$0: $1 needs GLIBC_$needed, but must run with glibc $oldest_glibc" >&2; exit 1; }
}

workspace_version() { sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml; }
