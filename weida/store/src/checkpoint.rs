//! The formats of the checkpoint and of the `head` file.
//!
//! Both are a frame: the length of the body (8 bytes), its CRC32C (4 bytes) and the body, which
//! consists of LEB128 numbers, keys and file names. Bytes after the frame are ignored.
//!
//! Every format must keep the frame, and begin a checkpoint with its version and one more number.
//! An earlier release would otherwise take the checkpoint for damage, and rebuild it.

use crate::index::{Index, Run, Segment};
use crate::record::SegmentName;
use crate::{Error, FORMAT_VERSION, FileSystem, reads_format};

/// The two copies of the checkpoint. They are overwritten in place and one after the other, so one
/// is always intact, and a full disk does not prevent a checkpoint.
pub(crate) const COPIES: [&str; 2] = ["index-a", "index-b"];
pub(crate) const HEAD: &str = "head";

const FRAME_HEADER_BYTES: usize = 12;
/// The fixed size of the `head` file, which can therefore be overwritten on a full disk.
const HEAD_BYTES: usize = 32;

/// The state of the store up to a point in the log.
#[derive(Debug)]
pub(crate) struct State {
    /// The number of checkpoints so far.
    pub(crate) generation: u64,
    /// The sequence number of the next record.
    pub(crate) next_sequence: u64,
    /// The segment that was being appended to at the checkpoint, or 0.
    pub(crate) open_segment: u64,
    /// The number of records that were ever lost.
    pub(crate) lost: u64,
    /// The number of records that were lost since the store was last closed.
    pub(crate) recently_lost: u64,
    pub(crate) index: Index,
    /// Whether the state has changes that replaying the log would not restore.
    pub(crate) needs_checkpoint: bool,
    /// Whether an earlier release would open the store. Nothing may be appended until it would not.
    pub(crate) needs_mark: bool,
}

impl State {
    pub(crate) fn new() -> Self {
        Self {
            generation: 0,
            next_sequence: 1,
            open_segment: 0,
            lost: 0,
            recently_lost: 0,
            index: Index::default(),
            needs_checkpoint: true,
            needs_mark: true,
        }
    }

    pub(crate) const fn record_loss(&mut self, records: u64) {
        self.lost += records;
        self.recently_lost += records;
        self.needs_checkpoint = true;
    }

    /// Encodes the state without the segments in `dropped`, which is sorted.
    pub(crate) fn encode(&self, dropped: &[u64]) -> Vec<u8> {
        let mut out = vec![0; FRAME_HEADER_BYTES];
        let segments = (self.index.segments.iter())
            .filter(|(first, segment)| segment.len > 0 && dropped.binary_search(first).is_err());
        let counts = [
            segments.clone().count() as u64,
            self.index.runs.len() as u64,
        ];
        put(
            &mut out,
            [FORMAT_VERSION, self.generation, self.next_sequence],
        );
        put(&mut out, [self.open_segment, self.lost, self.recently_lost]);
        put(&mut out, counts);
        for (_, segment) in segments {
            let file = segment.name.file();
            put(&mut out, [segment.len, segment.breaks, file.len() as u64]);
            out.extend_from_slice(file.as_bytes());
        }
        for (key, run) in &self.index.runs {
            put(&mut out, [run.segment, run.start, run.end - run.start]);
            put(&mut out, [run.rows, run.bytes, key.len() as u64]);
            out.extend_from_slice(key);
        }
        seal(out)
    }

    fn decode(mut body: &[u8]) -> Option<Self> {
        let [_version, generation, next_sequence] = take(&mut body)?;
        let [open_segment, lost, recently_lost] = take(&mut body)?;
        let [segments, runs] = take(&mut body)?;
        let mut index = Index::default();
        for _ in 0..segments {
            let [len, breaks, file_len] = take(&mut body)?;
            let file = body.split_off(..usize::try_from(file_len).ok()?)?;
            let name = SegmentName::parse(str::from_utf8(file).ok()?)?;
            let segment = Segment {
                name,
                len,
                breaks,
                ..Segment::default()
            };
            index.segments.insert(name.first, segment);
        }
        let runs = (0..runs).map(|_| {
            let [segment, start, len, rows, bytes, key_len] = take(&mut body)?;
            let key = body.split_off(..usize::try_from(key_len).ok()?)?;
            let run = Run {
                segment,
                start,
                end: start + len,
                rows,
                bytes,
            };
            index.count(&run);
            Some((key.into(), run))
        });
        index.runs = runs.collect::<Option<_>>()?;
        Some(Self {
            generation,
            next_sequence,
            open_segment,
            lost,
            recently_lost,
            index,
            needs_checkpoint: false,
            needs_mark: false,
        })
    }

    /// Reads the newest intact checkpoint, and returns it with the copy to overwrite first.
    pub(crate) fn load(fs: &dyn FileSystem) -> Result<Option<(Self, usize)>, Error> {
        let files = [
            fs.read(COPIES[0], 0, u64::MAX)?,
            fs.read(COPIES[1], 0, u64::MAX)?,
        ];
        let mut generations = [None; 2];
        let mut needs_mark = false;
        for (file, generation) in files.iter().zip(&mut generations) {
            let Some([version, number]) = unseal(file).and_then(|mut body| take(&mut body)) else {
                continue;
            };
            if !reads_format(version) {
                return Err(Error::Version(version));
            }
            needs_mark |= version < FORMAT_VERSION;
            *generation = Some(number);
        }
        let newest = usize::from(generations[1] >= generations[0]);
        let state = unseal(&files[newest]).and_then(Self::decode);
        Ok(state.map(|mut state| {
            state.needs_mark = needs_mark;
            state.needs_checkpoint = needs_mark || generations[0] != generations[1];
            (state, 1 - newest)
        }))
    }
}

/// Encodes the sequence number below which all records are synced.
pub(crate) fn encode_head(synced: u64) -> Vec<u8> {
    let mut out = vec![0; FRAME_HEADER_BYTES];
    put(&mut out, [synced]);
    let mut head = seal(out);
    head.resize(HEAD_BYTES, 0);
    head
}

/// Returns the sequence number in the `head` file, or 0 if it is missing or damaged.
pub(crate) fn load_head(fs: &dyn FileSystem) -> Result<u64, Error> {
    let file = fs.read(HEAD, 0, HEAD_BYTES as u64)?;
    let head = unseal(&file).and_then(|mut body| take(&mut body));
    Ok(head.map_or(0, |[synced]| synced))
}

fn seal(mut frame: Vec<u8>) -> Vec<u8> {
    let (header, body) = frame.split_at_mut(FRAME_HEADER_BYTES);
    header[..8].copy_from_slice(&(body.len() as u64).to_le_bytes());
    header[8..].copy_from_slice(&crc32c::crc32c(body).to_le_bytes());
    frame
}

fn unseal(frame: &[u8]) -> Option<&[u8]> {
    let (len, rest) = frame.split_first_chunk()?;
    let (crc, rest) = rest.split_first_chunk()?;
    let body = rest.get(..usize::try_from(u64::from_le_bytes(*len)).ok()?)?;
    (crc32c::crc32c(body) == u32::from_le_bytes(*crc)).then_some(body)
}

fn put<const N: usize>(out: &mut Vec<u8>, numbers: [u64; N]) {
    for mut number in numbers {
        while number >= 0x80 {
            out.push(number as u8 | 0x80);
            number >>= 7;
        }
        out.push(number as u8);
    }
}

fn take<const N: usize>(body: &mut &[u8]) -> Option<[u64; N]> {
    let mut numbers = [0; N];
    for number in &mut numbers {
        for shift in (0..64).step_by(7) {
            let byte = *body.split_off_first()?;
            *number |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                break;
            }
        }
    }
    Some(numbers)
}
