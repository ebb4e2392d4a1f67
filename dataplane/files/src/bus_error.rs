//! Keeps a process alive when another program cuts a file that it has mapped.
//!
//! An access beyond the end of the file raises `SIGBUS`, and so does one to a hole of a full tmpfs. The handler replaces
//! the rest of that mapping with private pages of zeros, and marks it. The access then goes on, and the owner of the
//! mapping finds the mark before it relies on what it has written. Any other `SIGBUS` takes its previous course.

use std::ffi::{c_int, c_void};
use std::ops::Range;
use std::ptr;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicUsize};

use parking_lot::Mutex;
use rustix::mm::{self, MapFlags, ProtFlags};

/// The entry of one mapping. The handler cannot take a lock, so entries are reused but never freed.
#[derive(Debug, Default)]
struct Slot {
    /// It is odd while the slot is in use, and tells the handler whether the two addresses belong together.
    generation: AtomicUsize,
    start: AtomicUsize,
    end: AtomicUsize,
    has_failed: AtomicBool,
    next: Option<&'static Self>,
}

static FIRST: AtomicPtr<Slot> = AtomicPtr::new(ptr::null_mut());
/// Its lock also orders the changes of [`FIRST`].
static UNUSED: Mutex<Vec<&'static Slot>> = Mutex::new(Vec::new());
/// The action before the handler, and the size of a page.
static PREVIOUS: OnceLock<(libc::sigaction, usize)> = OnceLock::new();

fn first_slot() -> Option<&'static Slot> {
    // SAFETY: the pointer is null, or comes from a leaked box.
    unsafe { FIRST.load(SeqCst).as_ref() }
}

/// Guards a range of addresses. It must be dropped before they are unmapped.
#[derive(Debug)]
pub(crate) struct Guard(&'static Slot);

impl Guard {
    pub(crate) fn new(addresses: Range<usize>) -> Self {
        PREVIOUS.get_or_init(|| (install(), rustix::param::page_size()));
        let mut unused = UNUSED.lock();
        let slot = unused.pop().unwrap_or_else(|| {
            let slot: &Slot = Box::leak(Box::new(Slot { next: first_slot(), ..Slot::default() }));
            FIRST.store(ptr::from_ref(slot).cast_mut(), SeqCst);
            slot
        });
        slot.has_failed.store(false, SeqCst);
        slot.start.store(addresses.start, SeqCst);
        slot.end.store(addresses.end, SeqCst);
        slot.generation.fetch_add(1, SeqCst);
        Self(slot)
    }

    /// Whether a part of the range no longer shows the file.
    pub(crate) fn has_failed(&self) -> bool {
        self.0.has_failed.load(SeqCst)
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.0.generation.fetch_add(1, SeqCst);
        UNUSED.lock().push(self.0);
    }
}

fn install() -> libc::sigaction {
    // SAFETY: zeros are a valid `sigaction`, and the handler calls only functions that are safe in one.
    unsafe {
        let mut previous = std::mem::zeroed();
        let mut action: libc::sigaction = std::mem::zeroed();
        action.sa_sigaction = handle as extern "C" fn(c_int, *mut libc::siginfo_t, *mut c_void) as usize;
        action.sa_flags = libc::SA_SIGINFO | libc::SA_ONSTACK;
        libc::sigaction(libc::SIGBUS, &raw const action, &raw mut previous);
        previous
    }
}

/// Returns the slot that contains an address, and the end of its range.
fn find(address: usize) -> Option<(&'static Slot, usize)> {
    std::iter::successors(first_slot(), |slot| slot.next).find_map(|slot| {
        let generation = slot.generation.load(SeqCst);
        let range = slot.start.load(SeqCst)..slot.end.load(SeqCst);
        let is_valid = generation % 2 == 1 && slot.generation.load(SeqCst) == generation;
        (is_valid && range.contains(&address)).then_some((slot, range.end))
    })
}

extern "C" fn handle(signal: c_int, info: *mut libc::siginfo_t, _: *mut c_void) {
    // SAFETY: with `SA_SIGINFO`, the kernel passes valid information.
    let (code, address) = unsafe { ((*info).si_code, (*info).si_addr()) };
    let Some((previous, page_bytes)) = PREVIOUS.get() else { return };
    if let Some((slot, end)) = find(address.addr()).filter(|_| code == libc::BUS_ADRERR) {
        slot.has_failed.store(true, SeqCst);
        let page = address.map_addr(|address| address - address % page_bytes);
        let flags = MapFlags::PRIVATE | MapFlags::FIXED | MapFlags::NORESERVE;
        // SAFETY: the range lies in a guarded mapping, which the interrupted thread keeps alive.
        if unsafe { mm::mmap_anonymous(page, end - page.addr(), ProtFlags::READ | ProtFlags::WRITE, flags) }
            .is_ok()
        {
            return;
        }
    }
    // SAFETY: this restores an action that the kernel has returned. A fault repeats by itself, but a sent signal does not.
    unsafe {
        libc::sigaction(signal, previous, ptr::null_mut());
        if code <= 0 {
            libc::raise(signal);
        }
    }
}
