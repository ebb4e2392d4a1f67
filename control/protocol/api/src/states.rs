//! The values of the fields `state` and `kind`. Each is displayed as it is spelled in JSON.

use std::fmt;

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use velo_object::EntryKind;
use velo_socket::JobState;

pub use velo_peers::membership::PeerState;

/// The state of a job, of an import, or of warming on one node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum JobPhase {
    /// It is in progress.
    #[default]
    Running,
    /// A job has no source for its remaining content.
    Waiting,
    /// The content is stored.
    Complete,
    /// A job was cancelled.
    Cancelled,
    /// It has ended with an error.
    Failed,
    /// A state that only a later release has.
    #[serde(other)]
    Unknown,
}

impl JobPhase {
    /// Returns whether the work has not ended.
    pub fn is_active(self) -> bool {
        matches!(self, Self::Running | Self::Waiting)
    }
}

impl From<&JobState> for JobPhase {
    fn from(state: &JobState) -> Self {
        match state {
            JobState::Running => Self::Running,
            JobState::Waiting => Self::Waiting,
            JobState::Complete => Self::Complete,
            JobState::Cancelled => Self::Cancelled,
            JobState::Failed(_) => Self::Failed,
        }
    }
}

/// The state of some content in one tier.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum TierState {
    /// The tier has all of it.
    Has,
    /// The tier has some of it.
    Part,
    /// The tier has none of it.
    Lacks,
    /// The tier does not respond.
    Down,
    /// The tier is not configured.
    None,
    /// A state that only a later release has.
    #[serde(other)]
    Unknown,
}

/// The state of a member in an overview. Only a member that is alive has figures.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum OverviewState {
    /// It has reported its figures.
    Alive,
    /// It does not respond to gossip.
    Down,
    /// It did not respond to the query.
    Unreachable,
    /// It does not support the overview.
    Unsupported,
    /// A state that only a later release has.
    #[default]
    #[serde(other)]
    Unknown,
}

/// The state of one member in a rollout.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum RolloutState {
    /// It has the current version.
    Current,
    /// It is fetching the current version.
    Fetching,
    /// Its last attempt has failed.
    Failed,
    /// It has an earlier version.
    Behind,
    /// It has no version.
    Absent,
    /// It did not respond.
    Unreachable,
    /// It does not support rollouts.
    Unsupported,
    /// A state that only a later release has.
    #[serde(other)]
    Unknown,
}

/// The kind of an entry of a tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum TreeEntryKind {
    /// A regular file.
    File,
    /// An executable file.
    Executable,
    /// A symbolic link.
    Symlink,
    /// A directory.
    Directory,
}

impl From<EntryKind> for TreeEntryKind {
    fn from(kind: EntryKind) -> Self {
        match kind {
            EntryKind::File => Self::File,
            EntryKind::Executable => Self::Executable,
            EntryKind::Symlink => Self::Symlink,
            EntryKind::Directory => Self::Directory,
        }
    }
}

/// The kind of a repository of the Hugging Face hub.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum HubKind {
    /// A model.
    Models,
    /// A data set.
    Datasets,
    /// A space.
    Spaces,
    /// A compute kernel.
    Kernels,
}

macro_rules! display_as_serialised {
    ($($name:ty),*) => {$(
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.serialize(f)
            }
        }
    )*};
}

display_as_serialised!(JobPhase, TierState, OverviewState, RolloutState, TreeEntryKind, HubKind);

#[cfg(test)]
mod tests {
    use serde::de::DeserializeOwned;
    use serde_json::{from_value, json};

    use super::*;

    fn assert_spelled<T: Serialize + DeserializeOwned + fmt::Display>(words: &str) {
        for word in words.split(' ') {
            let value: T = from_value(json!(word)).expect("a known word");
            assert_eq!(json!(value), word);
            assert_eq!(value.to_string(), word);
        }
    }

    #[test]
    fn released_words_keep_their_spelling() {
        assert_spelled::<JobPhase>("running waiting complete cancelled failed");
        assert_spelled::<TierState>("has part lacks down none");
        assert_spelled::<OverviewState>("alive down unreachable unsupported");
        assert_spelled::<RolloutState>("current fetching failed behind absent unreachable unsupported");
        assert_spelled::<TreeEntryKind>("file executable symlink directory");
        assert_spelled::<HubKind>("models datasets spaces kernels");
        assert_spelled::<PeerState>("alive left down revoked unknown");
    }

    #[test]
    fn a_state_of_a_later_release_does_not_fail_a_response() {
        assert_eq!(from_value(json!("later")).ok(), Some(OverviewState::Unknown));
        assert_eq!(from_value(json!("later")).ok(), Some(PeerState::Unknown));
    }
}
