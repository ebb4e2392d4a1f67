//! A page-aligned buffer.
//!
//! The speed of the kernel's copy from the page cache depends on the buffer's alignment. Large allocations
//! start 16 bytes into a page. There, AMD's Zen 3 reaches 2.9 GB/s, against 14 GB/s when aligned (two
//! threads, 1 MiB reads from tmpfs).

use std::ops::{Deref, DerefMut};

const PAGE_BYTES: usize = 4096;

/// A fixed-size, page-aligned, zero-initialised buffer.
///
/// ```
/// let mut buffer = velo_object::PageBuffer::new(10_000);
/// buffer[9_999] = 1;
/// assert_eq!((buffer.len(), buffer.as_ptr() as usize % 4096), (10_000, 0));
/// ```
#[derive(Debug, Default)]
pub struct PageBuffer {
    bytes: Vec<u8>,
    begin: usize,
    len: usize,
}

impl PageBuffer {
    /// A buffer of `len` bytes.
    pub fn new(len: usize) -> Self {
        // The vector never grows, so its address is stable.
        let bytes = vec![0; if len == 0 { 0 } else { len + PAGE_BYTES - 1 }];
        let begin = if len == 0 { 0 } else { bytes.as_ptr().addr().wrapping_neg() % PAGE_BYTES };
        Self { bytes, begin, len }
    }
}

impl Deref for PageBuffer {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.bytes[self.begin..self.begin + self.len]
    }
}

impl DerefMut for PageBuffer {
    fn deref_mut(&mut self) -> &mut [u8] {
        &mut self.bytes[self.begin..self.begin + self.len]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_page_aligned_and_writable() {
        for len in [0, 1, 4095, 4096, 4097, 1 << 20] {
            let mut buffer = PageBuffer::new(len);
            assert_eq!(buffer.len(), len);
            buffer.fill(7);
            assert!(buffer.iter().all(|byte| *byte == 7));
            assert!(len == 0 || buffer.as_ptr().addr().is_multiple_of(PAGE_BYTES));
            let moved = Box::new(buffer);
            assert!(len == 0 || moved.as_ptr().addr().is_multiple_of(PAGE_BYTES));
        }
    }
}
