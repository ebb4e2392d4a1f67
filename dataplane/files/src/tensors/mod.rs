//! Deltas between safetensors, GGUF and PyTorch files, which compare each tensor with its earlier version, wherever that is.
//!
//! [`TensorFile`] lists the tensors of a file, [`Pairing`] finds their bases, and [`encode_tensors`] writes
//! the delta.

mod encode;
mod file;
mod gguf;
mod layout;
mod pairing;
mod pytorch;
mod safetensors;

pub use encode::encode_tensors;
pub use file::TensorFile;
pub use pairing::{Pairing, TensorIndex};
