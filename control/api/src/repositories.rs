//! Requests and answers of `/v1/repositories`.

use serde::{Deserialize, Serialize};
use velo_proto::repository::Acknowledgement;

/// To `PUT /v1/repositories/NAME`: the repository lies (or is linked) at `repositories/NAME.git` in the node's folder.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RepositoryPut {
    /// The zones that keep replicas; none for all.
    #[serde(default)]
    pub zones: Vec<String>,
    /// Who must have a push before it is done.
    #[serde(default)]
    pub acknowledgement: Acknowledgement,
}

/// Where a change of refs is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ChangePhase {
    /// All refs are locked, and nothing has changed.
    Prepared,
    /// It is done.
    Committed,
    /// It is not going to happen.
    Aborted,
}

/// To `POST /v1/repositories/NAME`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "snake_case", deny_unknown_fields)]
pub enum RepositoryAction {
    /// Git changes refs; an error says that it must not.
    Change {
        /// Where it is with that.
        phase: ChangePhase,
        /// The process of git.
        process: u32,
        /// `OLD NEW REF` in each line.
        changes: String,
    },
    /// This node is to be the primary.
    Promote {
        /// Also where the present one does not answer.
        #[serde(default)]
        force: bool,
    },
    /// Who must have a push before it is done, from now on.
    Acknowledge {
        /// That.
        level: Acknowledgement,
    },
    /// This node is to keep an index of all objects.
    Index {},
    /// All refs and objects on this node are to be looked at.
    Verify {},
}

/// What came of a [`RepositoryAction`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RepositoryDone {
    /// What is wrong with the repository; only [`RepositoryAction::Verify`] looks.
    pub problems: Vec<String>,
    /// How many objects are indexed, after [`RepositoryAction::Index`].
    #[serde(default)]
    pub objects: u64,
}

/// How far a node is with a repository.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RepositoryCopyView {
    /// The node.
    pub node: String,
    /// Its name, if known.
    pub name: String,
    /// Its zone.
    pub zone: String,
    /// Whether it takes pushes.
    pub primary: bool,
    /// The last update that it has.
    pub sequence: u64,
    /// How many updates it lacks, as far as it has heard.
    pub behind_updates: u64,
    /// For how long it has lacked one.
    pub behind_ms: u64,
    /// What is wrong.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}

/// A repository.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RepositoryView {
    /// Its name.
    pub name: String,
    /// The node that takes pushes.
    pub primary: String,
    /// Its name, if known.
    pub primary_name: String,
    /// Where it lies on this node, if it does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// Who must have a push before it is done, as the nodes that have it say; none where no such node is heard.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub acknowledgement: Option<Acknowledgement>,
    /// Refs that were changed on two sides of a cut; what lost is kept under these names.
    pub conflicts: Vec<String>,
    /// The nodes that have it: in a list of repositories this node alone, else all that can be reached.
    pub copies: Vec<RepositoryCopyView>,
}
