//! Locates the binaries of this workspace.

use std::path::PathBuf;

/// Returns the path of a workspace binary in the target directory and profile of the running test.
///
/// If `WEIDA_TEST_GATEWAY` is set, it replaces `weida-gateway`. It is the absolute path of another
/// build, or of a script that runs one.
///
/// # Errors
///
/// Returns [`MissingBin`], whose message includes the command that builds it.
pub fn bin(name: &str) -> Result<PathBuf, MissingBin> {
    if name == "weida-gateway"
        && let Some(path) = std::env::var_os("WEIDA_TEST_GATEWAY")
    {
        return Ok(path.into());
    }
    let missing = |searched: Vec<PathBuf>| MissingBin {
        name: name.to_owned(),
        searched,
    };
    let Ok(test) = std::env::current_exe() else {
        return Err(missing(Vec::new()));
    };
    // The test is `target/PROFILE/deps/NAME` or `target/PROFILE/examples/NAME`, and binaries are in
    // `target/PROFILE`.
    let searched: Vec<PathBuf> = test
        .ancestors()
        .skip(1)
        .take(2)
        .map(|dir| dir.join(format!("{name}{}", std::env::consts::EXE_SUFFIX)))
        .collect();
    match searched.iter().find(|path| path.is_file()) {
        Some(path) => Ok(path.clone()),
        None => Err(missing(searched)),
    }
}

/// Error returned when a binary has not been built.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MissingBin {
    name: String,
    searched: Vec<PathBuf>,
}

impl std::error::Error for MissingBin {}

impl std::fmt::Display for MissingBin {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let release = self
            .searched
            .iter()
            .any(|path| path.iter().any(|part| part == "release"));
        let profile = if release { " --release" } else { "" };
        write!(
            f,
            "the binary {0} was not built; run `cargo build{profile} --bin {0}` first",
            self.name
        )?;
        for (index, path) in self.searched.iter().enumerate() {
            let separator = if index == 0 { " (looked for " } else { ", " };
            write!(f, "{separator}{}", path.display())?;
        }
        f.write_str(if self.searched.is_empty() { "" } else { ")" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_binary_error_names_the_build_command() {
        let missing = bin("no-such-thing").unwrap_err().to_string();
        assert!(
            missing.contains("--bin no-such-thing` first (looked for "),
            "{missing}"
        );
    }

    #[test]
    fn binary_next_to_the_test_is_found() {
        let test = std::env::current_exe().unwrap();
        let name = test.file_name().unwrap().to_str().unwrap();
        assert_eq!(bin(name).unwrap(), test);
    }
}
