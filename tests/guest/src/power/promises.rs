//! A node's acknowledgements and their positions in the record, which determine the valid states of a crash
//! image.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::record::Position;

/// Something on the node that has a value or is absent.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Subject {
    /// The id of the node and that of its cluster.
    Identity,
    /// The cluster's authority is usable on this node.
    Authority,
    /// The data directory has a readable `format` file.
    Format,
    /// A blob, or a tree with all its files, is complete and has the right bytes.
    Content(String),
    /// A caller has pinned this id.
    Pin(String),
    /// The metadata database has the policy with this key.
    Policy(String),
    /// The id that a name refers to.
    Name(String),
    /// The object that a ref of the Git repository points to.
    GitRef(String),
    /// The store offers this blob with wrong bytes.
    Damage(String),
}

/// The value of subjects that are only present or absent.
pub const PRESENT: &str = "present";

/// The subjects that are present, with their values.
pub type State = BTreeMap<Subject, String>;

/// A change of one subject.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// The changed subject.
    pub subject: Subject,
    /// Its new value.
    pub value: Option<String>,
    /// From here on, an image may have the new value.
    pub began: Position,
    /// From here on, an image must not have an earlier value. None if the node has promised nothing, as for
    /// an eviction.
    pub acknowledged: Option<Position>,
}

/// All changes of a run.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Promises {
    /// The changes. Those of one subject are in their order.
    pub changes: Vec<Change>,
    /// The position at which the phase begins, after its preparation.
    pub start: Position,
    /// The position at which the phase ends.
    pub end: Position,
}

/// The values that each subject may have in one image.
#[derive(Debug)]
pub struct Allowed<'a>(BTreeMap<&'a Subject, Vec<Option<&'a str>>>);

impl Promises {
    /// The positions of all acknowledgements.
    pub fn acknowledgements(&self) -> Vec<Position> {
        self.changes.iter().filter_map(|change| change.acknowledged).collect()
    }

    /// Returns the allowed values after a power loss at `cut`.
    pub fn at(&self, cut: Position) -> Allowed<'_> {
        let mut allowed = BTreeMap::new();
        for change in &self.changes {
            let values = allowed.entry(&change.subject).or_insert_with(|| vec![None]);
            if change.acknowledged.is_some_and(|at| at <= cut) {
                values.clear();
            }
            if change.began <= cut {
                values.push(change.value.as_deref());
            }
        }
        Allowed(allowed)
    }
}

impl Allowed<'_> {
    /// The ids of all content that the run mentions.
    pub fn contents(&self) -> impl Iterator<Item = &str> {
        self.0.keys().filter_map(|subject| match subject {
            Subject::Content(id) => Some(id.as_str()),
            _ => None,
        })
    }

    /// Whether a subject must be present.
    pub fn requires(&self, subject: &Subject) -> bool {
        self.0.get(subject).is_some_and(|values| !values.contains(&None))
    }

    /// Number of subjects that must be present.
    pub fn required(&self) -> usize {
        self.0.keys().filter(|subject| self.requires(subject)).count()
    }

    /// Whether the workload may have damaged a blob that the store still offers.
    pub fn tolerates_damage(&self) -> bool {
        self.0.iter().any(|(subject, values)| matches!(subject, Subject::Damage(_)) && values != &[None])
    }

    /// Describes each subject whose value is not allowed.
    pub fn violations(&self, found: &State) -> Vec<String> {
        let mut violations = Vec::new();
        for (subject, values) in &self.0 {
            let value = found.get(subject).map(String::as_str);
            if !values.contains(&value) {
                let verdict = if values == &[None] { "WRONG" } else { "LOST" };
                violations
                    .push(format!("{verdict}: {subject:?} is {value:?}, and must be one of {values:?}"));
            }
        }
        for (subject, value) in found.iter().filter(|(subject, _)| !self.0.contains_key(subject)) {
            // A node pins and names the logs of repositories by itself.
            let own = match subject {
                Subject::Name(name) => name.starts_with(velo_peers::refs::REPOSITORIES),
                other => matches!(other, Subject::Pin(_)),
            };
            if !own {
                violations.push(format!("WRONG: {subject:?} is {value:?}, and nothing has set it"));
            }
        }
        violations
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_acknowledged_value_is_required_and_a_begun_one_is_allowed() {
        let name = Subject::Name("n".to_owned());
        let change = |value: Option<&str>, started_at, acknowledged| Change {
            subject: name.clone(),
            value: value.map(str::to_owned),
            began: started_at,
            acknowledged,
        };
        let changes =
            vec![change(Some("a"), 10, Some(20)), change(Some("b"), 30, Some(40)), change(None, 50, None)];
        let promises = Promises { changes, start: 0, end: 60 };
        let accepted = |cut| {
            let accepts = |value: &&str| {
                let found = (*value != "-").then(|| (name.clone(), (*value).to_owned()));
                promises.at(cut).violations(&found.into_iter().collect()).is_empty()
            };
            ["-", "a", "b", "c"].into_iter().filter(accepts).collect::<String>()
        };
        assert_eq!([9, 10, 19, 20, 30, 40, 60].map(accepted), ["-", "-a", "-a", "a", "ab", "b", "-b"]);
        assert_eq!([19, 20, 50].map(|cut| promises.at(cut).required()), [0, 1, 0]);
    }

    #[test]
    fn damage_and_unknown_names_are_violations() {
        for subject in [Subject::Damage("x".to_owned()), Subject::Name("n".to_owned())] {
            let found = State::from([(subject, PRESENT.to_owned())]);
            assert_eq!(Promises::default().at(0).violations(&found).len(), 1);
        }
    }
}
