//! The allocator of this test program. It reports to [`heap`], and stores the account of each allocation in
//! one byte behind it.

use std::alloc::{GlobalAlloc, Layout, System};

use velo_tests::sim::heap::{self, Account};

struct Counting;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

fn with_account(layout: Layout) -> Option<Layout> {
    Layout::from_size_align(layout.size() + size_of::<Account>(), layout.align()).ok()
}

// SAFETY: the system's allocator provides all memory, with the requested alignment and at least the requested
// size.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let Some(larger) = with_account(layout) else { return std::ptr::null_mut() };
        // SAFETY: `larger` is not empty, and has room for the account behind the caller's bytes.
        unsafe {
            let memory = System.alloc(larger);
            if !memory.is_null() {
                memory.add(layout.size()).cast::<Account>().write_unaligned(heap::allocated(layout.size()));
            }
            memory
        }
    }

    unsafe fn dealloc(&self, memory: *mut u8, layout: Layout) {
        let Some(larger) = with_account(layout) else { return };
        // SAFETY: `alloc` has made this memory with `larger`, and has written the account at this place.
        unsafe {
            heap::released(memory.add(layout.size()).cast::<Account>().read_unaligned(), layout.size());
            System.dealloc(memory, larger);
        }
    }
}

#[test]
fn memory_stays_on_its_account_until_it_is_released() {
    let bytes = heap::charge(Account::Names, || vec![1_u8; 1000]);
    let other = vec![1_u8; 500];
    assert_eq!(heap::bytes(Account::Names), bytes.len());
    heap::charge(Account::Names, || drop(other));
    assert_eq!(heap::bytes(Account::Names), 1000);
    drop(bytes);
    assert_eq!(heap::bytes(Account::Names), 0);
}
