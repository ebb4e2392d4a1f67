//! CPU feature detection, modelled on BLAKE3's `platform.rs`. `VELO_SIMD` overrides it for tests and
//! benchmarks.

use std::fmt;
use std::str::FromStr;
use std::sync::OnceLock;

/// An instruction set for which the kernels are compiled. Each level includes the lower ones of its architecture.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Level {
    /// Portable Rust.
    Scalar,
    /// 16-byte vectors on aarch64.
    Neon,
    /// 16-byte vectors: SSE4.1 (and SSSE3).
    Sse,
    /// 32-byte vectors: AVX2 (and POPCNT).
    Avx2,
    /// 64-byte vectors: AVX-512 F, BW and VL.
    Avx512,
}

/// An unusable value of `VELO_SIMD`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LevelError {
    /// The name is unknown.
    #[error("VELO_SIMD={0} is not a level: use scalar, neon, sse, avx2 or avx512, or leave it unset")]
    Unknown(String),
    /// The CPU does not support the level.
    #[error(
        "VELO_SIMD={requested} cannot be used: this processor has {best} at most; use that or leave it unset"
    )]
    Unsupported {
        /// The requested level.
        requested: Level,
        /// The highest supported level.
        best: Level,
    },
}

impl Level {
    /// All levels, lowest first.
    pub const ALL: [Self; 5] = [Self::Scalar, Self::Neon, Self::Sse, Self::Avx2, Self::Avx512];

    /// The highest level that this processor has.
    pub fn best() -> Self {
        #[cfg(all(target_arch = "x86_64", not(miri)))]
        {
            let sse = is_x86_feature_detected!("sse4.1") && is_x86_feature_detected!("ssse3");
            let avx2 = sse && is_x86_feature_detected!("avx2") && is_x86_feature_detected!("popcnt");
            let avx512 = avx2
                && is_x86_feature_detected!("avx512f")
                && is_x86_feature_detected!("avx512bw")
                && is_x86_feature_detected!("avx512vl");
            match (sse, avx2, avx512) {
                (_, _, true) => Self::Avx512,
                (_, true, _) => Self::Avx2,
                (true, _, _) => Self::Sse,
                _ => Self::Scalar,
            }
        }
        #[cfg(not(all(target_arch = "x86_64", not(miri))))]
        {
            if cfg!(all(target_arch = "aarch64", not(miri))) { Self::Neon } else { Self::Scalar }
        }
    }

    /// Whether this CPU supports the level.
    pub fn is_available(self) -> bool {
        Self::best().includes(self)
    }

    fn includes(self, other: Self) -> bool {
        other <= self && (other != Self::Neon || self == Self::Neon)
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Scalar => "scalar",
            Self::Neon => "neon",
            Self::Sse => "sse",
            Self::Avx2 => "avx2",
            Self::Avx512 => "avx512",
        })
    }
}

impl FromStr for Level {
    type Err = LevelError;
    fn from_str(text: &str) -> Result<Self, LevelError> {
        let same = |level: &Self| level.to_string().eq_ignore_ascii_case(text);
        Self::ALL.into_iter().find(same).ok_or_else(|| LevelError::Unknown(text.to_owned()))
    }
}

/// Selects the level from the value of `VELO_SIMD` and the highest supported level.
fn select_level(variable: Option<&str>, best: Level) -> Result<Level, LevelError> {
    match variable.filter(|text| !text.is_empty()) {
        None => Ok(best),
        Some(text) => {
            let requested: Level = text.parse()?;
            best.includes(requested).then_some(requested).ok_or(LevelError::Unsupported { requested, best })
        }
    }
}

/// Returns this process's SIMD level: the one in `VELO_SIMD`, or else the highest that the CPU supports. The
/// result is cached. Programs call this at startup to report an invalid value early.
///
/// # Errors
/// [`LevelError`] if `VELO_SIMD` names no level, or one that the processor lacks.
pub fn level() -> Result<Level, LevelError> {
    static LEVEL: OnceLock<Result<Level, LevelError>> = OnceLock::new();
    LEVEL
        .get_or_init(|| {
            let variable = std::env::var_os("VELO_SIMD");
            let text = variable.as_ref().map(|text| text.to_string_lossy());
            select_level(text.as_deref(), Level::best())
        })
        .clone()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_can_be_forced_down_but_not_up() {
        assert_eq!(select_level(None, Level::Avx2), Ok(Level::Avx2));
        assert_eq!(select_level(Some(""), Level::Avx2), Ok(Level::Avx2));
        assert_eq!(select_level(Some("SSE"), Level::Avx2), Ok(Level::Sse));
        assert_eq!(select_level(Some("scalar"), Level::Scalar), Ok(Level::Scalar));
        let lacking = select_level(Some("avx512"), Level::Avx2).expect_err("unsupported level");
        assert_eq!(
            lacking.to_string(),
            "VELO_SIMD=avx512 cannot be used: this processor has avx2 at most; use that or leave it unset"
        );
        assert!(
            select_level(Some("neon"), Level::Avx2).is_err()
                && select_level(Some("sse"), Level::Neon).is_err()
        );
        assert_eq!(select_level(Some("scalar"), Level::Neon), Ok(Level::Scalar));
        let unknown = select_level(Some("mmx"), Level::Avx2).expect_err("no such level");
        assert!(unknown.to_string().contains("scalar, neon, sse, avx2 or avx512"), "{unknown}");
    }

    #[test]
    fn names_round_trip() {
        for level in Level::ALL {
            assert_eq!(level.to_string().parse(), Ok(level));
        }
        assert!(Level::best().is_available() && Level::Scalar.is_available());
    }
}
