//! The result of a step of leaving.

use velo_api::Remainder;

/// The things that a step has moved, and those that it has not.
#[derive(Debug, Default)]
pub struct Outcome {
    /// Number of things that other nodes have taken.
    pub moved: u64,
    /// Everything that still depends on this node.
    pub remaining: Vec<Remainder>,
    /// Consequences that do not keep the node from finishing.
    pub warnings: Vec<String>,
}

impl Outcome {
    /// Records the result of an attempt to move `count` things.
    pub fn record<T>(&mut self, what: impl ToString, count: usize, result: Result<T, impl ToString>) {
        match result {
            Ok(_) => self.moved += count as u64,
            Err(error) => self.remaining.push(Remainder::blocked(what, error)),
        }
    }

    /// Records that too few nodes remain for a policy. `copies` describes those that exist. Only a strict leave waits
    /// for more nodes.
    pub fn record_shortage(&mut self, what: impl ToString, copies: &str, reason: &str, is_strict: bool) {
        let shortage = Remainder::blocked(
            what,
            format!("{copies}, and too few nodes remain ({reason}): add one, or change the policy"),
        );
        if is_strict {
            self.remaining.push(shortage);
        } else {
            self.warnings.push(shortage.to_string());
        }
    }
}
