//! The limits of a message, for the modules that fill one.

/// Maximum size of a message, as limited by velod.
pub const MAX_MESSAGE_BYTES: usize = 4 << 20;
/// Maximum number of records that one message pushes.
pub const MAX_RECORDS: usize = 1000;
/// Maximum number of ids in one request.
pub const MAX_IDS: usize = 4096;
/// The longest URL, in bytes.
pub const MAX_URL_BYTES: usize = 16 << 10;
/// Maximum number of ids with a policy in one request.
pub const MAX_POLICY_IDS: usize = 512;
