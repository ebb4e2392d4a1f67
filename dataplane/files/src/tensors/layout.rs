//! The positions of the tensors in a file, whatever its format.

use std::ops::Range;

use velo_simd::ValueWidth;

#[derive(Debug)]
pub(super) struct Tensor {
    /// Empty if nothing identifies it but its position.
    pub name: String,
    pub layout: Layout,
    pub offset_bytes: u64,
    pub numbers: Numbers,
}

/// The properties that two versions of a tensor share, as far as the format states them.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Layout {
    pub dtype: String,
    pub shape: Vec<u64>,
    pub size_bytes: u64,
}

/// What the coder of a delta must know about the type of a tensor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Numbers {
    Bf16,
    F32,
    Other(ValueWidth),
}

impl Tensor {
    pub fn range(&self) -> Range<u64> {
        self.offset_bytes..self.offset_bytes + self.layout.size_bytes
    }

    pub fn width(&self) -> ValueWidth {
        match self.numbers {
            Numbers::Bf16 => ValueWidth::Two,
            Numbers::F32 => ValueWidth::Four,
            Numbers::Other(width) => width,
        }
    }

    /// Estimates what compression saves. Only the exponents of trained weights compress. They are the largest share of
    /// a bf16 number.
    pub fn compressible_bytes(&self) -> u64 {
        self.layout.size_bytes
            / match self.numbers {
                Numbers::Bf16 => 3,
                Numbers::F32 => 6,
                Numbers::Other(_) => 8,
            }
    }
}
