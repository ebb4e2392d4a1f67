//! Tracks open files and their I/O mode, and shares that table with a successor process.
//!
//! The kernel allows one mode per inode at a time: cached reads through this process, or passthrough. So the
//! first open selects the mode, and concurrent opens must use the same one.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use rustix::fs::MemfdFlags;

/// Open files by inode. `B` is the handle of a passthrough backing file.
#[derive(Debug)]
pub(crate) struct OpenFiles<B>(HashMap<u64, Open<B>>);

#[derive(Debug)]
struct Open<B> {
    count: u32,
    backing: Backing<B>,
}

/// I/O mode of an open file.
#[derive(Debug)]
pub(crate) enum Backing<B> {
    /// This process serves the reads.
    None,
    Stored(Arc<B>),
    /// Passthrough with a backing id that a predecessor registered.
    Inherited(u32),
}

impl<B> Default for OpenFiles<B> {
    fn default() -> Self {
        Self(HashMap::new())
    }
}

impl<B> OpenFiles<B> {
    /// Records an open, and returns the open count and the backing file. The first open calls `register` to
    /// try passthrough. `wrap` wraps an inherited backing id.
    pub(crate) fn open(
        &mut self,
        inode: u64,
        register: impl FnOnce() -> Option<B>,
        wrap: impl FnOnce(u32) -> B,
    ) -> (u32, Option<Arc<B>>) {
        let open = self.0.entry(inode).or_insert_with(|| {
            let backing = register().map_or(Backing::None, |backing| Backing::Stored(Arc::new(backing)));
            Open { count: 0, backing }
        });
        open.count += 1;
        if let Backing::Inherited(backing_id) = open.backing {
            open.backing = Backing::Stored(Arc::new(wrap(backing_id)));
        }
        let backing = match &open.backing {
            Backing::Stored(backing) => Some(Arc::clone(backing)),
            _ => None,
        };
        (open.count, backing)
    }

    /// Returns the backing file that a further open of `inode` would have to use.
    pub(crate) fn backing(&self, inode: u64) -> Option<&B> {
        match &self.0.get(&inode)?.backing {
            Backing::Stored(backing) => Some(backing),
            Backing::None | Backing::Inherited(_) => None,
        }
    }

    pub(crate) fn is_open(&self, inode: u64) -> bool {
        self.0.contains_key(&inode)
    }

    /// Records a close and returns the remaining open count. The last close also returns the backing, which
    /// the caller must release.
    pub(crate) fn close(&mut self, inode: u64) -> (u32, Option<Backing<B>>) {
        let Some(open) = self.0.get_mut(&inode) else { return (0, None) };
        open.count -= 1;
        let remaining = open.count;
        (remaining, if remaining == 0 { self.0.remove(&inode).map(|open| open.backing) } else { None })
    }
}

/// A copy of [`OpenFiles`] in a memfd that a successor can read. Each inode has two `u32`: its open count and
/// its backing id.
#[derive(Debug)]
pub(crate) struct SharedOpenTable(File);

impl SharedOpenTable {
    pub(crate) fn new() -> io::Result<Self> {
        Ok(Self(rustix::fs::memfd_create("velo-mount-opens", MemfdFlags::CLOEXEC)?.into()))
    }

    /// Loads the table of a predecessor.
    pub(crate) fn load<B>(file: File) -> io::Result<(Self, OpenFiles<B>)> {
        let mut opens = OpenFiles::default();
        let bytes = file.metadata()?.len();
        let mut table = vec![0; bytes as usize];
        file.read_exact_at(&mut table, 0)?;
        for (inode, entry) in (0..).zip(table.as_chunks::<8>().0.iter()) {
            let [count, backing_id] =
                [0, 4].map(|at| u32::from_ne_bytes([0, 1, 2, 3].map(|byte| entry[at + byte])));
            if count > 0 {
                let backing = if backing_id == 0 { Backing::None } else { Backing::Inherited(backing_id) };
                opens.0.insert(inode, Open { count, backing });
            }
        }
        Ok((Self(file), opens))
    }

    /// Duplicates the descriptor.
    pub(crate) fn file(&self) -> io::Result<File> {
        self.0.try_clone()
    }

    /// Records an open. A backing id is never 0, so 0 is stored for `None`.
    pub(crate) fn record_open(&self, inode: u64, count: u32, backing_id: Option<u32>) -> io::Result<()> {
        let [count, backing_id] = [count, backing_id.unwrap_or(0)].map(u32::to_ne_bytes);
        self.0.write_all_at(&[count, backing_id].concat(), inode * 8)
    }

    /// Records the open count after a close.
    pub(crate) fn record_close(&self, inode: u64, remaining: u32) -> io::Result<()> {
        self.0.write_all_at(&remaining.to_ne_bytes(), inode * 8)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Opens a file, offering `stored` as its backing file.
    fn open(opens: &mut OpenFiles<String>, inode: u64, stored: Option<&str>) -> Option<String> {
        let (_, backing) =
            opens.open(inode, || stored.map(str::to_owned), |backing_id| format!("number {backing_id}"));
        backing.map(|backing| (*backing).clone())
    }

    #[test]
    fn concurrent_opens_use_the_mode_of_the_first() {
        let mut opens = OpenFiles::default();
        let stored = Some("file".to_owned());
        assert_eq!(open(&mut opens, 5, None), None, "it is not complete");
        assert_eq!(open(&mut opens, 5, Some("file")), None, "the first reader keeps the mode");
        assert_eq!(opens.close(5).0, 1);
        assert_eq!(open(&mut opens, 5, Some("file")), None);
        opens.close(5);
        assert_eq!(opens.close(5).0, 0);
        assert_eq!(open(&mut opens, 5, Some("file")), stored, "all readers have closed");
        assert_eq!(open(&mut opens, 5, None), stored);
        assert_eq!(open(&mut opens, 6, None), None, "another file");
        opens.close(5);
        opens.close(5);
        assert!(!opens.0.contains_key(&5) && opens.0.contains_key(&6));
    }

    #[test]
    fn a_successor_inherits_open_files() {
        let open_table = SharedOpenTable::new().expect("memory");
        for (inode, count, backing_id) in
            [(3, 1, None), (9, 1, Some(7)), (9, 2, Some(7)), (4, 1, Some(8)), (5, 1, Some(2))]
        {
            open_table.record_open(inode, count, backing_id).expect("written");
        }
        open_table.record_close(4, 0).expect("written");
        open_table.record_close(9, 1).expect("written");
        let (_, mut opens) =
            SharedOpenTable::load(open_table.file().expect("a copy")).expect("it can be read");
        assert_eq!(open(&mut opens, 3, Some("file")), None, "its reader uses the cache");
        assert_eq!(open(&mut opens, 9, None).as_deref(), Some("number 7"));
        assert_eq!(open(&mut opens, 4, Some("file")).as_deref(), Some("file"), "it was closed");
        assert_eq!([opens.close(9), opens.close(9), opens.close(9)].map(|closed| closed.0), [1, 0, 0]);
        assert!(
            matches!(opens.close(5), (0, Some(Backing::Inherited(2)))),
            "not reopened since the handover"
        );
    }
}
