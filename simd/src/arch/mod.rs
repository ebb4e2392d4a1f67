//! Architecture-specific code.

#[cfg(target_arch = "aarch64")]
pub(crate) mod aarch64;
#[cfg(target_arch = "x86_64")]
pub(crate) mod crc32c;
#[cfg(target_arch = "x86_64")]
mod x86_64;
