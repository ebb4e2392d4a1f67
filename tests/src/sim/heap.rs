//! Counts the heap memory of single tables.
//!
//! Code that runs inside [`charge`] allocates on an [`Account`]. The allocator of the test program reports
//! each allocation and its release here. All accounts stay at zero in a program without such an allocator.
//! Each thread has its own accounts, so tests can run in parallel.

use std::cell::Cell;

/// The purpose of an allocation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Account {
    /// The simulator itself.
    Simulator,
    /// The planners of transfers.
    Planner,
    /// The records of members.
    Members,
    /// The state of the gossip protocol.
    Gossip,
    /// The list of revoked nodes.
    Revocations,
    /// The directory.
    Directory,
    /// The names.
    Names,
    /// The policies, their reconciler and the copies that they keep.
    Policies,
}

const ACCOUNTS: usize = Account::Policies as usize + 1;

thread_local! {
    static CURRENT: Cell<Account> = const { Cell::new(Account::Simulator) };
    static BYTES: [Cell<isize>; ACCOUNTS] = const { [const { Cell::new(0) }; ACCOUNTS] };
}

/// Runs `work`, and charges what it allocates to `account` until that memory is released.
pub fn charge<R>(account: Account, work: impl FnOnce() -> R) -> R {
    let before = CURRENT.replace(account);
    let result = work();
    CURRENT.set(before);
    result
}

/// The bytes that are allocated on an account now, without the overhead of the allocator.
pub fn bytes(account: Account) -> usize {
    BYTES.with(|bytes| bytes[account as usize].get()).max(0) as usize
}

/// Reports an allocation. The allocator must pass the returned account to [`released`].
pub fn allocated(size: usize) -> Account {
    let account = CURRENT.get();
    BYTES.with(|bytes| bytes[account as usize].update(|bytes| bytes + size as isize));
    account
}

/// Reports the release of an allocation.
pub fn released(account: Account, size: usize) {
    BYTES.with(|bytes| bytes[account as usize].update(|bytes| bytes - size as isize));
}
