//! Passes the linker options that halve the resident memory of an optimized gateway on Linux.
//! A linker or C library that lacks an option builds the same program without it.

use std::path::Path;
use std::process::Command;
use std::{env, fs};

fn main() {
    println!("cargo::rerun-if-changed=link/startup.ld");
    if variable("PROFILE") != "release" || variable("CARGO_CFG_TARGET_OS") != "linux" {
        return;
    }
    let (sources, out) = (variable("CARGO_MANIFEST_DIR"), variable("OUT_DIR"));
    // Linux maps code in blocks of 64 KiB. In the default order, nearly half of the blocks contain
    // a function that runs at startup. `link/update` writes the script, and needs the map for that.
    let mut options = vec![
        format!("-T{sources}/link/startup.ld"),
        format!("-Wl,-Map={out}/link.map"),
    ];
    if loads_packed_relocations() {
        // The loader reads all relocations. Packed, they take 40 KiB instead of megabytes.
        options.push("-Wl,-z,pack-relative-relocs".to_owned());
    }
    for option in options {
        if links_with(&option, Path::new(&out)) {
            println!("cargo::rustc-link-arg-bins={option}");
        }
    }
}

fn variable(name: &str) -> String {
    env::var(name).unwrap_or_default()
}

/// Returns whether the target has glibc 2.36 or later. With an older one, a program with packed
/// relocations would link, but not start.
fn loads_packed_relocations() -> bool {
    const MARKER: &[u8] = b"GLIBC_ABI_DT_RELR";
    let flags = variable("CARGO_ENCODED_RUSTFLAGS");
    if flags.contains("linker=") || flags.contains("sysroot") {
        // The C library may not be the one that the compiler below reports.
        return false;
    }
    let linker = env::var("RUSTC_LINKER").unwrap_or_else(|_| "cc".to_owned());
    let output = Command::new(linker)
        .arg("-print-file-name=libc.so.6")
        .output();
    let path = output
        .ok()
        .and_then(|output| String::from_utf8(output.stdout).ok());
    let library = path
        .and_then(|path| fs::read(path.trim()).ok())
        .unwrap_or_default();
    variable("CARGO_CFG_TARGET_ENV") == "gnu"
        && library.windows(MARKER.len()).any(|bytes| bytes == MARKER)
}

/// Returns whether an empty program links with `option` and the settings of this build.
fn links_with(option: &str, out: &Path) -> bool {
    let (source, flags) = (out.join("probe.rs"), variable("CARGO_ENCODED_RUSTFLAGS"));
    let mut rustc = Command::new(variable("RUSTC"));
    rustc.arg(&source).arg("--out-dir").arg(out);
    rustc.args([
        "--target",
        &variable("TARGET"),
        &format!("-Clink-arg={option}"),
    ]);
    rustc.args(env::var("RUSTC_LINKER").map(|linker| format!("-Clinker={linker}")));
    rustc.args(flags.split('\x1f').filter(|flag| !flag.is_empty()));
    fs::write(&source, "fn main() {}").is_ok()
        && rustc.output().is_ok_and(|output| output.status.success())
}
