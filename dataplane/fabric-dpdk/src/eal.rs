//! DPDK's environment (EAL): threads, memory and drivers, once in a process.

use std::ffi::{c_char, c_int};
use std::ptr;

use parking_lot::Mutex;
use velo_fabric::packet::port::dpdk::table::LogFn;

use crate::shim;

/// The running EAL. It is never stopped: it cannot be restarted, and `rte_eal_cleanup` (22.11) unmaps memory
/// that its interrupt thread still reads. All its memory belongs to the process, so nothing is left after
/// exit.
pub(crate) struct Eal(());

static STARTED: Mutex<Option<Eal>> = Mutex::new(None);

/// `-EALREADY`.
const ALREADY_STARTED: c_int = -114;

impl Eal {
    /// # Safety
    /// `argv` must be `argc` strings.
    unsafe fn start(argc: c_int, argv: *const *const c_char, log: LogFn) -> Result<Self, c_int> {
        // SAFETY: the callback is a static function of the caller.
        let rc = unsafe { shim::velo_log_to(log) };
        if rc < 0 {
            return Err(rc);
        }
        // EAL reorders the array; the strings stay as they are.
        let mut arguments = vec![ptr::null_mut(); argc as usize + 1];
        for (index, argument) in arguments[..argc as usize].iter_mut().enumerate() {
            // SAFETY: the caller guarantees that `argv` has `argc` entries.
            *argument = unsafe { *argv.add(index) }.cast_mut();
        }
        // SAFETY: `argc` strings and a null pointer.
        let rc = unsafe { shim::rte_eal_init(argc, arguments.as_mut_ptr()) };
        // SAFETY: this only reads the thread-local `rte_errno`.
        if rc < 0 { Err(-unsafe { shim::velo_errno() }) } else { Ok(Self(())) }
    }
}

/// [`Table::start`](velo_fabric::packet::port::dpdk::table::Table::start).
///
/// # Safety
/// `argv` must point to `argc` C strings.
pub(crate) unsafe extern "C" fn start(argc: c_int, argv: *const *const c_char, log: LogFn) -> c_int {
    let mut started = STARTED.lock();
    if started.is_some() {
        return ALREADY_STARTED;
    }
    // SAFETY: guaranteed by the caller.
    match unsafe { Eal::start(argc, argv, log) } {
        Ok(eal) => {
            *started = Some(eal);
            0
        }
        Err(error) => error.min(-1),
    }
}
