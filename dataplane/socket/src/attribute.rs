//! Attributes: facts about a blob or tree that its id does not cover, and that velod records on one node.

use serde::{Deserialize, Serialize};

/// A kind of attribute. Its value is text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Attribute {
    /// `owner` or `group`, if the file or top directory that was put was not world-readable.
    Readers,
    /// The redacted URL from which the content was imported.
    SourceUrl,
    /// Set if the stored image of a version was built from its deltas. A put of the image clears it.
    Built,
}

impl Attribute {
    /// Maximum number of values in one response.
    pub const PAGE_SIZE: u32 = 500;

    /// Returns velod's metadata table for the attribute. Its keys are ids as text.
    pub fn table(self) -> &'static str {
        match self {
            Self::Readers => "readers",
            Self::SourceUrl => "imported",
            Self::Built => "built",
        }
    }
}
