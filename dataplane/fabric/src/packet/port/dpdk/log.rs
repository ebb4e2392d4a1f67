//! DPDK's log. All lines go to velod's log, and errors contain the last ones.
#![allow(unsafe_code)]

use std::collections::VecDeque;
use std::ffi::c_char;

use parking_lot::Mutex;

/// Number of lines kept for error messages.
const MAX_LINES: usize = 8;
/// Lines are truncated to this many bytes.
const LINE_MAX: usize = 400;

static RECENT_LINES: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());

/// Returns the most recent warnings and errors.
pub(super) fn recent_lines() -> Vec<String> {
    RECENT_LINES.lock().iter().cloned().collect()
}

/// Receives DPDK's log output as a [`LogFn`](super::table::LogFn).
///
/// # Safety
/// `text` must have `len` bytes.
pub(super) unsafe extern "C" fn log_callback(level: u32, text: *const c_char, len: usize) {
    if text.is_null() {
        return;
    }
    // SAFETY: guaranteed by the caller.
    let text = unsafe { std::slice::from_raw_parts(text.cast::<u8>(), len) };
    for line in text.split(|&byte| byte == b'\n').filter(|line| !line.is_empty()) {
        let line = String::from_utf8_lossy(&line[..line.len().min(LINE_MAX)]).into_owned();
        // RTE_LOG_ERR is 4, _WARNING 5, _NOTICE 6, _INFO 7.
        match level {
            0..=4 => tracing::warn!(target: "dpdk", "{line}"),
            5..=6 => tracing::info!(target: "dpdk", "{line}"),
            _ => tracing::debug!(target: "dpdk", "{line}"),
        }
        if level <= 5 {
            let mut recent = RECENT_LINES.lock();
            if recent.len() == MAX_LINES {
                recent.pop_front();
            }
            recent.push_back(line);
        }
    }
}
