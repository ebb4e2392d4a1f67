//! The parameters of queries. Clients omit default values, because an older server may not know a parameter.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// The query of a route without parameters, which ignores any.
#[derive(Debug, Deserialize, JsonSchema)]
pub struct NoQuery {}

/// The selection of names in a listing.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RefsQuery {
    /// Only the names that begin with this text.
    #[serde(default, skip_serializing_if = "is_default")]
    pub prefix: String,
    /// Whether each name includes its history.
    #[serde(default, skip_serializing_if = "is_default")]
    pub history: bool,
    /// Only the names that point to this id.
    pub id: Option<String>,
    /// Only the names that this mistyped one may mean, at most three.
    pub similar: Option<String>,
}

impl RefsQuery {
    /// Selects the names that begin with a text.
    pub fn prefix(prefix: &str) -> Self {
        Self { prefix: prefix.to_owned(), ..Self::default() }
    }

    /// Selects the names that point to an id.
    pub fn id(id: impl ToString) -> Self {
        Self { id: Some(id.to_string()), ..Self::default() }
    }

    /// Includes the history of each name.
    pub fn with_history(self) -> Self {
        Self { history: true, ..self }
    }
}

/// The condition for the removal of a name.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ExpectQuery {
    /// The version that the name must have now.
    pub expect: Option<u64>,
}

/// The content that a request is about.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ReferenceQuery {
    /// An id, at least its first 8 digits, a name, or `NAME@VERSION`.
    pub what: String,
}

impl ReferenceQuery {
    /// Creates the query for a reference.
    pub fn new(what: impl ToString) -> Self {
        Self { what: what.to_string() }
    }
}

/// The restriction of a listing to one item.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct IdQuery {
    /// Only the entries for this content.
    pub id: Option<String>,
}

impl IdQuery {
    /// Selects one item.
    pub fn only(id: impl ToString) -> Self {
        Self { id: Some(id.to_string()) }
    }
}

/// The optional parts of a name's history.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct HistoryQuery {
    /// Whether the response includes `authors` and `removed_by`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub authors: bool,
}

/// A search in the catalog.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SearchQuery {
    /// Words that a name must all contain.
    #[serde(default, skip_serializing_if = "is_default")]
    pub search: String,
}

/// The selection of conflicts in a listing.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ConflictsQuery {
    /// Only the names that begin with this text.
    #[serde(default, skip_serializing_if = "is_default")]
    pub prefix: String,
}

/// The optional parts of the disk usage.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct UsageQuery {
    /// Whether the response includes `items`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub items: bool,
}

/// The length of the history in an overview.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct OverviewQuery {
    /// The length of `throughput`: 1 by default, and 1800 for an hour.
    pub samples: Option<u16>,
}

/// The frequency of a job's events.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct IntervalQuery {
    /// The time between events: 50 to 60,000, and 250 by default.
    pub every_ms: Option<u32>,
}

/// The position of an upload in its blob.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct PositionQuery {
    /// The size of the whole blob in bytes.
    pub size: u64,
    /// The position at which the upload continues.
    #[serde(default, skip_serializing_if = "is_default")]
    pub offset: u64,
    /// The number of bytes between that position and the body. It needs a node that `takes_omissions`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub omitted: u64,
    /// A blob that has the omitted bytes at the same position, and that the caller may read. Without it they are zeros.
    #[serde(default, skip_serializing_if = "is_default")]
    pub base: Option<String>,
}

/// The kind of a search for sources.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct SourcesQuery {
    /// Marks the first request for a job. Its response waits for no member, and is empty.
    #[serde(default, skip_serializing_if = "is_default")]
    pub new: bool,
}

/// The mode of an import.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct ImportQuery {
    /// Only lists the URL, and fetches the files that the client requests. Such an import ends when it is
    /// cancelled, or after an hour without a request. If the listing lacks a size or leaves out a file, it
    /// runs as an ordinary import.
    #[serde(default, skip_serializing_if = "is_default")]
    pub on_demand: bool,
    /// With `on_demand`, runs an ordinary import if this node has all the files.
    #[serde(default, skip_serializing_if = "is_default")]
    pub unless_cached: bool,
    /// With `on_demand`, accepts a listing that leaves out files, which `left_out` then names.
    #[serde(default, skip_serializing_if = "is_default")]
    pub incomplete: bool,
    /// Waits with a `plan` of the large files until the client has sent their placement.
    #[serde(default, skip_serializing_if = "is_default")]
    pub placed: bool,
}

/// A long poll of an import.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct WaitQuery {
    /// The time for which the response may wait for the end, a listing or a `plan`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub wait_ms: u16,
}

/// The condition for reading a listed file.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct VersionQuery {
    /// The listed version. It guards against an import that got the same number after a restart.
    pub version: Option<String>,
}

/// The content whose holders are wanted. Its parameter is repeated, so it is encoded as a list of pairs.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
#[serde(try_from = "Vec<(String, String)>", into = "Vec<(String, String)>")]
#[schemars(!try_from, !into)]
pub struct HoldersQuery {
    /// An id, at least its first 8 digits, a name, or `NAME@VERSION`. Repeat the parameter up to 1,024 times.
    pub id: Vec<String>,
}

impl HoldersQuery {
    /// Creates the query for some references.
    pub fn new(ids: impl IntoIterator<Item: ToString>) -> Self {
        Self { id: ids.into_iter().map(|id| id.to_string()).collect() }
    }
}

impl TryFrom<Vec<(String, String)>> for HoldersQuery {
    type Error = &'static str;

    fn try_from(pairs: Vec<(String, String)>) -> Result<Self, Self::Error> {
        let ids = pairs.into_iter().map(|(key, id)| (key == "id").then_some(id));
        Ok(Self { id: ids.collect::<Option<_>>().ok_or("expected `?id=ID[&id=ID…]`")? })
    }
}

impl From<HoldersQuery> for Vec<(String, String)> {
    fn from(query: HoldersQuery) -> Self {
        query.id.into_iter().map(|id| ("id".to_owned(), id)).collect()
    }
}
