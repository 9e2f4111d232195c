//! A backup as one stream of bytes, for `store backup -` and `store restore -`.
//!
//! ```text
//! archive = MAGIC, format version u64, fingerprint, (ROW, key, value)*, END, SHA-256 of all that
//! field   = length u32, its complement u32, bytes
//! ```
//!
//! The fingerprint, keys and values are fields. Numbers are big-endian.

use std::io::{self, Read, Write};
use std::path::Path;

use sha2::{Digest as _, Sha256};
use weida_store::{FORMAT_VERSION, OLDEST_FORMAT_VERSION, reads_format};

use super::FolderError;
use super::tools::{PAGE_BYTES, Progress, Snapshot, begin_backup};

const MAGIC: [u8; 16] = *b"weida backup 1\n\0";
const ROW: u8 = 1;
const END: u8 = 0;

/// The reason why an archive cannot be unpacked.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ArchiveError {
    #[error("it is not the output of `store backup -`")]
    Foreign,
    #[error(
        "it has format version {0}, but this release reads versions {OLDEST_FORMAT_VERSION} to \
         {FORMAT_VERSION}; restore it with the release that wrote it"
    )]
    Version(u64),
    #[error("it is empty or truncated")]
    Truncated,
    #[error("it is damaged")]
    Damaged,
    #[error(transparent)]
    Folder(#[from] FolderError),
}

impl From<io::Error> for ArchiveError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => Self::Truncated,
            _ => Self::Folder(error.into()),
        }
    }
}

/// A stream, with the digest of the bytes that have passed.
struct Hashed<S> {
    stream: S,
    digest: Sha256,
}

impl<S: Write> Hashed<S> {
    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.digest.update(bytes);
        self.stream.write_all(bytes)
    }

    fn put_field(&mut self, bytes: &[u8]) -> io::Result<()> {
        let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
        self.put(&length.to_be_bytes())?;
        self.put(&(!length).to_be_bytes())?;
        self.put(bytes)
    }
}

impl<S: Read> Hashed<S> {
    fn array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.stream.read_exact(&mut bytes)?;
        self.digest.update(bytes);
        Ok(bytes)
    }

    fn field(&mut self) -> Result<Vec<u8>, ArchiveError> {
        let length = u32::from_be_bytes(self.array()?);
        // The digest comes too late to keep a damaged length from exhausting the memory.
        if u32::from_be_bytes(self.array()?) != !length {
            return Err(ArchiveError::Damaged);
        }
        let mut bytes = vec![0; length as usize];
        self.stream.read_exact(&mut bytes)?;
        self.digest.update(&bytes);
        Ok(bytes)
    }
}

/// Writes the intact rows of `snapshot`, and returns their number. `fingerprint` is that of the
/// gateway's key, or empty.
pub(crate) fn pack(
    snapshot: &Snapshot,
    fingerprint: &str,
    stream: impl Write,
    progress: Progress<'_>,
) -> Result<u64, FolderError> {
    let mut output = Hashed {
        stream,
        digest: Sha256::new(),
    };
    output.put(&MAGIC)?;
    output.put(&FORMAT_VERSION.to_be_bytes())?;
    output.put_field(fingerprint.as_bytes())?;
    let rows = snapshot.for_each_page(progress, |page| {
        for (key, value) in page {
            output.put(&[ROW])?;
            output.put_field(key)?;
            output.put_field(value)?;
        }
        Ok(())
    })?;
    output.put(&[END])?;
    output.stream.write_all(&output.digest.finalize())?;
    output.stream.flush()?;
    Ok(rows)
}

/// Creates a store in the new `folder`, and returns the archive's fingerprint. After an error, the
/// folder cannot be opened as a store.
pub(crate) fn unpack(stream: impl Read, folder: &Path) -> Result<String, ArchiveError> {
    let mut input = Hashed {
        stream,
        digest: Sha256::new(),
    };
    if input.array()? != MAGIC {
        return Err(ArchiveError::Foreign);
    }
    let version = u64::from_be_bytes(input.array()?);
    if !reads_format(version) {
        return Err(ArchiveError::Version(version));
    }
    let fingerprint = input.field()?;
    let mut import = begin_backup(folder)?;
    let mut has_row = input.array()? == [ROW];
    while has_row {
        let mut page = Vec::new();
        let mut bytes = 0;
        while has_row && bytes < PAGE_BYTES {
            let row = (input.field()?, input.field()?);
            bytes += (size_of_val(&row) + row.0.len() + row.1.len()) as u64;
            page.push(row);
            has_row = input.array()? == [ROW];
        }
        let rows = page.iter().map(|(key, value)| (&key[..], &value[..]));
        import.put(rows).map_err(FolderError::from)?;
    }
    let expected = input.digest.clone().finalize();
    // More bytes may be a later backup that was appended to the same file.
    if input.array::<32>()?[..] != expected[..] || input.stream.read(&mut [0])? > 0 {
        return Err(ArchiveError::Damaged);
    }
    import.finish().map_err(FolderError::from)?;
    Ok(String::from_utf8_lossy(&fingerprint).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn archive_of(folder: &Path) -> Vec<u8> {
        let mut archive = Vec::new();
        let snapshot = Snapshot::open(folder).unwrap();
        pack(&snapshot, "key", &mut archive, &mut |_, _| {}).unwrap();
        archive
    }

    fn archive_with(rows: u8, value: &[u8]) -> Vec<u8> {
        let folder = tempfile::tempdir().unwrap();
        let mut import = begin_backup(folder.path()).unwrap();
        for number in 0..rows {
            import.put([(&[b'P', number][..], value)]).unwrap();
        }
        import.finish().unwrap();
        archive_of(folder.path())
    }

    #[test]
    fn any_number_of_pages_is_unpacked_unchanged() {
        for rows in [0, 1, 7] {
            let archive = archive_with(rows, &vec![7; 400_000]);
            assert_eq!(archive.len() / 400_000, usize::from(rows));
            let folder = tempfile::tempdir().unwrap();
            assert_eq!(unpack(&archive[..], folder.path()).unwrap(), "key");
            assert!(archive_of(folder.path()) == archive);
        }
    }

    #[test]
    fn every_released_version_is_unpacked_and_others_are_refused() {
        let current = archive_with(2, b"v");
        for version in OLDEST_FORMAT_VERSION - 1..=FORMAT_VERSION + 1 {
            let mut archive = current[..current.len() - 32].to_vec();
            archive[MAGIC.len()..][..8].copy_from_slice(&version.to_be_bytes());
            archive.extend(Sha256::digest(&archive));
            let folder = tempfile::tempdir().unwrap();
            let unpacked = unpack(&archive[..], folder.path());
            if (OLDEST_FORMAT_VERSION..=FORMAT_VERSION).contains(&version) {
                unpacked.unwrap();
                assert!(archive_of(folder.path()) == current);
            } else {
                assert!(matches!(unpacked, Err(ArchiveError::Version(_))));
                assert_eq!(folder.path().read_dir().unwrap().count(), 0);
            }
        }
    }

    #[test]
    fn every_truncation_and_changed_byte_is_refused() {
        let archive = archive_with(2, b"v");
        let error_of = |bytes: &[u8]| {
            let folder = tempfile::tempdir().unwrap();
            let error = unpack(bytes, folder.path()).unwrap_err();
            Snapshot::open(folder.path()).unwrap_err();
            error
        };
        for at in 0..archive.len() {
            assert!(matches!(error_of(&archive[..at]), ArchiveError::Truncated));
            let mut changed = archive.clone();
            changed[at] ^= 1;
            error_of(&changed);
        }
        assert!(matches!(
            error_of(&archive.repeat(2)),
            ArchiveError::Damaged
        ));
    }
}
