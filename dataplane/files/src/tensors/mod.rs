//! Deltas between safetensors files, which compare each tensor with its earlier version, wherever that is.
//!
//! [`TensorFile`] lists the tensors of a file, [`Pairing`] finds their bases, and [`encode_tensors`] writes
//! the delta.

mod encode;
mod pairing;
mod safetensors;

pub use encode::encode_tensors;
pub use pairing::{Pairing, TensorIndex};
pub use safetensors::TensorFile;
