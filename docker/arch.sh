# The architectures of a release. Sourced by `build`, `release`, `Dockerfile` and gateway/package/deb.
# shellcheck shell=bash disable=SC2034

# This machine's architecture comes last, so that its image keeps the tag in the local engine.
architectures=(aarch64 x86_64)
[ "$(uname -m)" != aarch64 ] || architectures=(x86_64 aarch64)

llvm_libc=/usr/lib/llvm-19/lib/libllvmlibc.a

# Selects the architecture $1, and sets these variables:
#
#   arch, triple   its name in `uname -m`, and its Rust target
#   debian_arch    its name in Debian packages and container images
#   cross_prefix   the prefix of its gcc and binutils; empty on a machine of this architecture
#   emulator       the command that runs its programs; empty likewise
select_arch() {
    case "$1" in
        x86_64 | amd64) arch=x86_64 debian_arch=amd64 ;;
        aarch64 | arm64) arch=aarch64 debian_arch=arm64 ;;
        *) echo "$0: unsupported architecture $1; choose x86_64 or aarch64" >&2; exit 2 ;;
    esac
    # Not glibc: even a static one loads the lookup modules of the machine that it runs on, and
    # crashes if they are for another version.
    triple="$arch-unknown-linux-musl" cross_prefix='' emulator=()
    if [ "$arch" != "$(uname -m)" ]; then
        cross_prefix="$arch-linux-gnu-" emulator=("qemu-$arch" -L "/usr/$arch-linux-gnu")
    fi
}

# Exits unless the command $1 exists. $2 names its Debian packages.
require_tool() {
    command -v "$1" >/dev/null || { echo "$0: $1 is not installed; run: apt-get install $2" >&2; exit 1; }
}

require_emulator() { [ -z "$cross_prefix" ] || require_tool "${emulator[0]}" qemu-user; }

require_compiler() {
    if [ -n "$cross_prefix" ]; then require_tool "${cross_prefix}gcc" "gcc-${arch/_/-}-linux-gnu"; fi
    # AWS-LC and mimalloc are written in C, and need musl's headers.
    require_tool "$arch-linux-musl-gcc" "musl-dev:$debian_arch${cross_prefix:+ (after dpkg --add-architecture $debian_arch)}"
    [ -f "$llvm_libc" ] \
        || { echo "$0: LLVM's C library is not installed; run: apt-get install libllvmlibc-19-dev" >&2; exit 1; }
    [ -d "$(rustc --print target-libdir --target "$triple")" ] \
        || { echo "$0: Rust's library for $triple is not installed; run: rustup target add $triple" >&2; exit 1; }
}

# Builds the static program that these arguments of `cargo rustc` name, for the selected architecture.
build_static() (
    local linker="CARGO_TARGET_${triple//-/_}_LINKER" folder scratch objects=({memcpy,memmove,memcmp,bcmp}.cpp.o)
    if [ -n "$cross_prefix" ]; then
        export "${linker^^}=${cross_prefix}gcc"
        # Otherwise the crate `cc` derives its compiler from the linker, and uses glibc's headers.
        export "CC_${triple//-/_}=$arch-linux-musl-gcc"
    fi
    # Packed relocations save 2 MiB.
    local flags=(-C link-arg=-Wl,-z,pack-relative-relocs)
    # On x86-64, musl copies and compares small values so slowly that a route costs up to a quarter
    # more. So moves of up to 512 bytes are inlined, and the rest uses the functions of LLVM's C library.
    if [ "$arch" = x86_64 ]; then
        flags+=(-C llvm-args=--max-store-memcpy=32)
        folder="$(realpath -m "${CARGO_TARGET_DIR:-target}/$triple/llvm-libc")"
        mkdir -p "$folder"
        # As a library of their own, they precede musl on the linker's command line. Another build may
        # be linking it, so it is replaced in one step.
        scratch="$(mktemp -d -p "$folder")"
        (cd "$scratch" && ar x "$llvm_libc" "${objects[@]}" && ar rcs libllvm-memory.a "${objects[@]}")
        mv "$scratch/libllvm-memory.a" "$folder"
        rm -r "$scratch"
        flags+=(-L "native=$folder" -l static:+whole-archive=llvm-memory)
    fi
    cargo rustc --locked --target "$triple" "$@" -- "${flags[@]}"
)

workspace_version() { sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml; }
