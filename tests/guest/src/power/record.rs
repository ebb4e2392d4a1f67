//! The record of a disk: its writes and flushes in the order of their arrival. The disk is all zeros at the
//! start.
//!
//! An entry has an offset (8 bytes), a length (8 bytes) and that many bytes of data. The length 0 means a
//! flush. A *position* is a length of the record in bytes, so any process can read the current position from
//! the size of the file.
//!
//! A loop device has no FUA. The kernel sends such a write as a write and a flush.

use std::io;

use anyhow::Context as _;

/// A point in time: the length of the record then.
pub type Position = u64;

/// One write of the record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Write<'a> {
    /// Offset on the disk.
    pub offset_bytes: usize,
    /// Its data.
    pub bytes: &'a [u8],
}

/// The writes between two flushes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Epoch<'a> {
    /// The writes, in the order of their arrival.
    pub writes: Vec<Write<'a>>,
    /// The last position at which they are not flushed.
    pub end: Position,
}

/// Appends a write to a record.
pub fn append_write(record: &mut impl io::Write, offset_bytes: u64, bytes: &[u8]) -> io::Result<()> {
    if bytes.is_empty() { Ok(()) } else { append(record, offset_bytes, bytes) }
}

/// Appends a flush to a record.
pub fn append_flush(record: &mut impl io::Write) -> io::Result<()> {
    append(record, 0, &[])
}

fn append(record: &mut impl io::Write, offset_bytes: u64, bytes: &[u8]) -> io::Result<()> {
    record.write_all(&[&offset_bytes.to_le_bytes(), &(bytes.len() as u64).to_le_bytes(), bytes].concat())
}

/// Splits a record at its flushes. The last epoch has no flush.
pub fn epochs(record: &[u8]) -> anyhow::Result<Vec<Epoch<'_>>> {
    let mut epochs = Vec::new();
    let mut writes = Vec::new();
    let mut rest = record;
    while !rest.is_empty() {
        let (write, after) = split_entry(rest).context("the record ends inside an entry")?;
        rest = after;
        if write.bytes.is_empty() {
            let end = (record.len() - rest.len() - 1) as Position;
            epochs.push(Epoch { writes: std::mem::take(&mut writes), end });
        } else {
            writes.push(write);
        }
    }
    epochs.push(Epoch { writes, end: record.len() as Position });
    Ok(epochs)
}

fn split_entry(record: &[u8]) -> Option<(Write<'_>, &[u8])> {
    let (offset, rest) = record.split_first_chunk()?;
    let (len, rest) = rest.split_first_chunk()?;
    let (bytes, rest) = rest.split_at_checked(u64::from_le_bytes(*len) as usize)?;
    Some((Write { offset_bytes: u64::from_le_bytes(*offset) as usize, bytes }, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flush_ends_an_epoch() {
        let mut record = Vec::new();
        append_write(&mut record, 512, b"one").expect("written");
        append_write(&mut record, 7, b"").expect("written");
        let before_flush = record.len() as Position;
        append_flush(&mut record).expect("written");
        let after_flush = record.len() as Position;
        append_write(&mut record, 0, b"two").expect("written");

        let found = epochs(&record).expect("a whole record");
        assert_eq!(found.len(), 2);
        assert_eq!(found[0].writes, [Write { offset_bytes: 512, bytes: b"one" }]);
        assert_eq!(found[1].writes, [Write { offset_bytes: 0, bytes: b"two" }]);
        assert!((before_flush..after_flush).contains(&found[0].end));
        assert!(epochs(&record[..record.len() - 1]).is_err());
    }
}
