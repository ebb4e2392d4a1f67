//! The limits of a message, for the modules that fill one.

/// Maximum size of a message, as limited by velod.
pub const MAX_MESSAGE_BYTES: usize = 4 << 20;
/// Maximum number of records that one message pushes.
pub const MAX_RECORDS: usize = 1000;
