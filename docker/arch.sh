# The architectures of a release. Sourced by `build`, `release` and gateway/package/deb.
# shellcheck shell=bash disable=SC2034

# This machine's architecture comes last, so that its image keeps the tag in the local engine.
architectures=(aarch64 x86_64)
[ "$(uname -m)" != aarch64 ] || architectures=(x86_64 aarch64)

# Selects the architecture $1, and sets these variables:
#
#   arch, triple   its name in `uname -m`, and its Rust target
#   debian_arch    its name in Debian packages and container images
#   cross_prefix   the prefix of its gcc and binutils; empty on a machine of this architecture
#   libc_package   the Debian package with its static C library
#   emulator       the command that runs its programs; empty likewise
select_arch() {
    case "$1" in
        x86_64 | amd64) arch=x86_64 debian_arch=amd64 ;;
        aarch64 | arm64) arch=aarch64 debian_arch=arm64 ;;
        *) echo "$0: unsupported architecture $1; choose x86_64 or aarch64" >&2; exit 2 ;;
    esac
    triple="$arch-unknown-linux-gnu" cross_prefix='' libc_package=libc6-dev emulator=()
    if [ "$arch" != "$(uname -m)" ]; then
        cross_prefix="$arch-linux-gnu-" emulator=("qemu-$arch" -L "/usr/$arch-linux-gnu")
        libc_package="libc6-dev-$debian_arch-cross"
    fi
}

# Exits unless the command $1 exists. $2 names its Debian packages.
require_tool() {
    command -v "$1" >/dev/null || { echo "$0: $1 is not installed; run: apt-get install $2" >&2; exit 1; }
}

require_emulator() { [ -z "$cross_prefix" ] || require_tool "${emulator[0]}" qemu-user; }

require_compiler() {
    [ -n "$cross_prefix" ] || return 0
    require_tool "${cross_prefix}gcc" "gcc-${arch/_/-}-linux-gnu $libc_package"
    [ -d "$(rustc --print target-libdir --target "$triple")" ] \
        || { echo "$0: Rust's library for $arch is not installed; run: rustup target add $triple" >&2; exit 1; }
}

# Builds the static program that these arguments of `cargo rustc` name, for the selected architecture.
build_static() (
    require_compiler
    local linker="CARGO_TARGET_${triple//-/_}_LINKER"
    [ -z "$cross_prefix" ] || export "${linker^^}=${cross_prefix}gcc"
    # Packed relocations save 2 MiB. A static program needs glibc 2.36 or later to apply them.
    local flags=()
    if printf 'glibc 2.36\n%s\n' "$(getconf GNU_LIBC_VERSION)" | sort -C -V; then
        flags=(-C link-arg=-Wl,-z,pack-relative-relocs)
    fi
    RUSTFLAGS="-C target-feature=+crt-static" cargo rustc --locked --target "$triple" "$@" -- "${flags[@]}"
)

workspace_version() { sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml; }
