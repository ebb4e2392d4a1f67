//! The history of a run, and the checks of the guarantees in `docs/concepts/names.md`. Each write has a unique id. The
//! checks use the results of operations and the values in stored records, not the version vectors.

use std::time::Duration;

use velo_object::ObjectId;
use velo_paxos::WriteError;
use velo_peers::refs::paxos::Voters;
use velo_peers::refs::{Change, CheckedRef, RefError, RefState, Value};

/// The lead of a hybrid logical clock over the real time, after many writes within a millisecond.
const CLOCK_TOLERANCE: Duration = Duration::from_millis(20);

macro_rules! ensure {
    ($condition:expr, $($message:tt)+) => {
        let holds = $condition;
        if !holds {
            return Err(format!($($message)+));
        }
    };
}
pub(crate) use ensure;

pub struct Operation {
    pub change: Change,
    /// The content that the client read together with the expected version.
    pub read: Option<ObjectId>,
    pub started: Duration,
    /// `None` if the node stopped first.
    pub result: Option<(Duration, Result<CheckedRef, WriteError>)>,
}

impl Operation {
    pub fn written(&self) -> Option<&CheckedRef> {
        self.result.as_ref()?.1.as_ref().ok()
    }

    pub fn error(&self) -> Option<&WriteError> {
        self.result.as_ref()?.1.as_ref().err()
    }

    /// Returns the time after which it can no longer take effect.
    pub fn ended(&self) -> Duration {
        match &self.result {
            None | Some((_, Err(WriteError::Unknown | WriteError::Storage(_)))) => Duration::MAX,
            Some((ended, _)) => *ended,
        }
    }

    /// Returns the version that a refusal reports, with 0 for an absent name.
    pub fn observed(&self) -> Option<u64> {
        match self.error()? {
            WriteError::Refused(RefError::Conflict { found, .. }) => Some(*found),
            WriteError::Refused(RefError::Absent(_)) => Some(0),
            _ => None,
        }
    }

    fn version(&self) -> Option<u64> {
        self.written().map(|record| record.value().version).or(self.observed())
    }
}

#[derive(Default)]
pub struct History {
    pub operations: Vec<Operation>,
    /// All records that any node has stored.
    records: Vec<CheckedRef>,
    pub voters: Vec<Voters>,
}

impl History {
    pub fn note_state(&mut self, state: &RefState) {
        let losers = state.conflicts().into_iter().map(|conflict| conflict.loser);
        losers.for_each(|loser| self.note_record(&loser));
        self.note_record(&state.current);
    }

    pub fn note_record(&mut self, record: &CheckedRef) {
        if !self.records.iter().rev().any(|known| known.signed == record.signed) {
            self.records.push(record.clone());
        }
    }

    pub fn note_voters(&mut self, voters: Option<&Voters>) {
        if let Some(voters) = voters.filter(|voters| !self.voters.contains(voters)) {
            self.voters.push(voters.clone());
        }
    }

    pub fn check_voters(&self) -> Result<(), String> {
        for (index, voters) in self.voters.iter().enumerate() {
            ensure!(
                self.voters[..index].iter().all(|other| other.term != voters.term),
                "term {} has two sets of voters",
                voters.term.number
            );
        }
        Ok(())
    }

    /// Returns the history of the name with this final state.
    pub fn of<'a>(&'a self, last: &'a RefState) -> NameHistory<'a> {
        let mut records: Vec<_> =
            self.records.iter().filter(|record| record.record.name == *last.name()).collect();
        records.sort_by_key(|record| (record.branch(), record.value().version));
        let operations =
            self.operations.iter().filter(|operation| operation.change.name == *last.name()).collect();
        NameHistory { last, operations, records }
    }
}

pub struct NameHistory<'a> {
    last: &'a RefState,
    operations: Vec<&'a Operation>,
    records: Vec<&'a CheckedRef>,
}

fn predecessor(record: &CheckedRef) -> Option<&Value> {
    record.record.values.get(1)
}

impl NameHistory<'_> {
    fn acknowledged(&self) -> impl Iterator<Item = (&Operation, &CheckedRef)> {
        self.operations.iter().filter_map(|operation| Some((*operation, operation.written()?)))
    }

    fn writer_of(&self, record: &CheckedRef) -> Option<&Operation> {
        let id = record.id()?;
        self.operations.iter().copied().find(|operation| operation.change.id == Some(id))
    }

    /// Checks the guarantees that hold under all faults.
    pub fn check_safety(&self, was_reset: bool) -> Result<(), String> {
        for pair in self.records.windows(2) {
            let version = pair[0].value().version;
            ensure!(
                pair[0].branch() != pair[1].branch() || version != pair[1].value().version,
                "two values were chosen for version {version}"
            );
        }
        for operation in self.records.iter().filter_map(|record| self.writer_of(record)) {
            ensure!(
                operation.written().is_some() || operation.ended() == Duration::MAX,
                "a failed write took effect: {:?}",
                operation.error()
            );
        }
        let conflicts = self.last.conflicts();
        let mut expected = Vec::new();
        for (operation, record) in self.acknowledged() {
            let id = operation.change.id;
            let version = record.value().version;
            ensure!(record.id() == id, "version {version} has another value than requested");
            if let Some(expect) = operation.change.expect {
                let old = predecessor(record).filter(|old| old.id.is_some());
                ensure!(
                    old.map_or((0, None), |old| (old.version, old.id)) == (expect, operation.read),
                    "version {version} replaced another value than it expected"
                );
                let key = (expect, was_reset.then(|| record.branch()));
                ensure!(
                    expect == 0 || !expected.contains(&key),
                    "two writes succeeded in expecting version {expect}"
                );
                expected.push(key);
            }
            // Deletions are indistinguishable, so any of them can stand for another.
            let replaces_it =
                |later: &&CheckedRef| later.id() != id && predecessor(later).is_some_and(|old| old.id == id);
            ensure!(
                self.last.current.id() == id
                    || conflicts.iter().any(|conflict| conflict.loser.id() == id)
                    || self.records.iter().any(replaces_it),
                "version {version} was lost silently"
            );
        }
        Ok(())
    }

    /// Checks that no acknowledged write began after the winner had ended. It needs correct clocks.
    pub fn check_later_write_wins(&self) -> Result<(), String> {
        let value = self.last.current.value();
        let is_winner =
            |record: &CheckedRef| (record.id(), record.value().written_ms) == (value.id, value.written_ms);
        let ended = self
            .acknowledged()
            .filter(|(_, record)| is_winner(record))
            .map(|(winner, _)| winner.ended())
            .max();
        let latest_start = self.acknowledged().map(|(operation, _)| operation.started).max();
        ensure!(
            ended.is_none_or(|ended| Some(ended + CLOCK_TOLERANCE) >= latest_start),
            "an earlier write has won"
        );
        Ok(())
    }

    /// Checks that the operations are linearizable in the order of their versions.
    pub fn check_linearizable(&self) -> Result<(), String> {
        ensure!(self.last.conflicts().is_empty(), "a conflict was reported");
        let mut records = self.records.clone();
        records.sort_by_key(|record| record.value().version);
        ensure!(records.last() == Some(&&self.last.current), "the newest version is not current");
        for (index, record) in records.iter().enumerate() {
            let earlier = &records[..index];
            ensure!(
                predecessor(record) == earlier.last().map(|old| old.value()),
                "version {} does not follow its predecessor",
                index + 1
            );
            ensure!(
                record.id().is_none() || earlier.iter().all(|old| old.id() != record.id()),
                "a write took effect twice"
            );
            ensure!(
                self.acknowledged().filter(|(_, written)| written.signed == record.signed).count() <= 1,
                "two writes share a version"
            );
        }
        let starts: Vec<_> =
            records.iter().map(|record| self.writer_of(record).map(|writer| writer.started)).collect();
        for operation in &self.operations {
            let Some(version) = operation.version() else { continue };
            let completed = self.operations.iter().filter(|other| other.ended() < operation.started);
            let min = completed.filter_map(|other| other.version()).max().unwrap_or(0)
                + u64::from(operation.written().is_some());
            let max = starts.iter().take_while(|started| **started <= Some(operation.ended())).count() as u64;
            let is_absent = |version: u64| version == 0 || records[version as usize - 1].id().is_none();
            let fits = if version == 0 { (min..=max).any(is_absent) } else { (min..=max).contains(&version) };
            ensure!(
                fits,
                "an operation returned version {version} while the name was between {min} and {max}"
            );
        }
        Ok(())
    }
}
