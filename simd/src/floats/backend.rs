//! Compiles the shared loops for each instruction set.

use super::tier::Tier;

/// The loops, compiled for one instruction set. They may be called only on a processor that has it.
pub(super) struct Backend {
    pub(super) split: unsafe fn(usize, &[u8], &mut [u8]),
    pub(super) join: unsafe fn(&[&[u8]], &mut [u8]),
    pub(super) encode: unsafe fn(Tier<'_>, &[u8], &mut [u8], &mut [u8]) -> usize,
    pub(super) decode: unsafe fn(Tier<'_>, &[u8], &[u8], &mut [u8]) -> usize,
}

/// Defines `BACKEND` for a [`GroupCoder`], with an attribute that enables its target features.
macro_rules! backend {
    ($coder:ty, $compiled:meta) => {
        pub(super) static BACKEND: super::backend::Backend =
            super::backend::Backend { split, join, encode, decode };

        #[$compiled]
        unsafe fn split(width: usize, block: &[u8], planes: &mut [u8]) {
            super::layout::split(width, block, planes);
        }

        #[$compiled]
        unsafe fn join(planes: &[&[u8]], block: &mut [u8]) {
            super::layout::join(planes, block);
        }

        backend!($coder, $compiled, encode(input: &[u8], codes: &mut [u8], escapes: &mut [u8]));
        backend!($coder, $compiled, decode(codes: &[u8], escapes: &[u8], output: &mut [u8]));
    };
    ($coder:ty, $compiled:meta, $name:ident($($arg:ident: $type:ty),*)) => {
        #[$compiled]
        unsafe fn $name(tier: super::tier::Tier<'_>, $($arg: $type),*) -> usize {
            // SAFETY: the caller guarantees the instruction set.
            unsafe {
                match tier.bits {
                    1 => super::tier::$name::<$coder, 1>(tier, $($arg),*),
                    2 => super::tier::$name::<$coder, 2>(tier, $($arg),*),
                    3 => super::tier::$name::<$coder, 3>(tier, $($arg),*),
                    4 => super::tier::$name::<$coder, 4>(tier, $($arg),*),
                    5 => super::tier::$name::<$coder, 5>(tier, $($arg),*),
                    _ => super::tier::$name::<$coder, 6>(tier, $($arg),*),
                }
            }
        }
    };
}
pub(super) use backend;
