//! Letting refs point where a log says, all at once, without losing what somebody put there past the log.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::flush::flush_refs;
use crate::git::Input;
use crate::refs::{Found, real_name, symbolic_names};
use crate::{Git, GitError, Oid, RefChange, Refs};

/// Where refs are kept that were changed past the log or by a node that was not the primary any more; the node's id follows.
pub const CONFLICTS: &str = "refs/velo/conflict/";
/// Locks that are removed in one change, at most.
const MAX_LOCKS: u32 = 1000;

/// What refs are to be.
#[derive(Debug)]
pub struct Wanted<'a> {
    /// What they were when they last agreed with the log.
    pub known: &'a Refs,
    /// What each is to point to; none: it is to be gone.
    pub refs: BTreeMap<String, Option<Oid>>,
    /// What HEAD is to point to; empty: what it does.
    pub head: &'a str,
    /// The name below [`CONFLICTS`] for what this node has and the log has not.
    pub node: &'a str,
    /// A lock of at least this age belongs to nobody any more.
    pub stale: Duration,
}

/// What was done.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Applied {
    /// How many refs were changed.
    pub changed: usize,
    /// Names under which something was kept that would have been lost.
    pub kept: Vec<String>,
}

/// Changes in the words of `git update-ref --stdin`.
#[derive(Debug, Default)]
struct Commands(Vec<u8>);

impl Commands {
    /// Lets a ref of the log point to something else, or nowhere.
    fn set(&mut self, name: &str, new: Option<Oid>, old: Option<Oid>) {
        self.set_real(&real_name(name), new, old);
    }

    fn set_real(&mut self, name: &[u8], new: Option<Oid>, old: Option<Oid>) {
        let (command, values) = match (new, old) {
            (Some(new), Some(old)) => ("update", format!("{new} {old}")),
            (Some(new), None) => ("create", new.to_string()),
            (None, Some(old)) => ("delete", old.to_string()),
            (None, None) => return,
        };
        self.0.extend([command.as_bytes(), b" ", name, b" ", values.as_bytes(), b"\n"].concat());
    }

    /// Lets a ref point somewhere, whatever it was.
    fn put(&mut self, name: &str, new: Oid) {
        self.0.extend([b"update ", &*real_name(name), b" ", new.to_string().as_bytes(), b"\n"].concat());
    }
}

/// Whether a ref that is to go stands in the way of one that comes: a branch `a` cannot go in the same transaction in which `a/b` comes.
fn gives_way(wanted: &Wanted<'_>, found: &Found) -> bool {
    let (mut comes, mut goes) = (BTreeSet::new(), Vec::new());
    for (name, target) in &wanted.refs {
        match (target, found.refs.contains_key(name)) {
            (Some(_), false) => _ = comes.insert(real_name(name)),
            (None, true) => goes.push(real_name(name)),
            _ => {}
        }
    }
    goes.iter().any(|name| {
        let below = [name.as_slice(), b"/"].concat();
        let above = |(at, byte): (usize, &u8)| *byte == b'/' && comes.contains(&name[..at]);
        comes.range(below.clone()..).next().is_some_and(|next| next.starts_with(&below))
            || name.iter().enumerate().any(above)
    })
}

impl Git {
    /// Lets refs be what is wanted, in one transaction. Their objects must be there.
    ///
    /// # Errors
    /// [`GitError`]; nothing was changed then.
    pub fn apply(&self, wanted: &Wanted<'_>) -> Result<Applied, GitError> {
        let names: Vec<&str> = wanted.refs.keys().map(String::as_str).collect();
        let found = self.find_refs(Some(&names))?;
        let mut applied = Applied::default();
        let (mut kept, mut gone, mut moved) = (Commands::default(), Commands::default(), Commands::default());
        let end =
            |name: &String| wanted.refs.get(name).map_or_else(|| found.refs.get(name).copied(), |to| *to);
        let (mut links, mut unlinked) = (Vec::new(), BTreeSet::new());
        for (entry, target) in &wanted.refs {
            let Some((name, to)) = symbolic_names(entry) else { continue };
            let links_here = found.symbolic.get(&name) == Some(&to);
            if target.is_some() && !links_here && end(&name).is_some() && end(&name) == end(&to) {
                links.push((name, to));
            } else if target.is_none() && links_here {
                unlinked.insert(name);
            }
        }
        for (name, target) in &wanted.refs {
            if symbolic_names(name).is_some() {
                continue;
            }
            let here = found.refs.get(name);
            let to = found.symbolic.get(name).filter(|_| !unlinked.contains(name));
            let follows = to.is_some_and(|to| target.is_some() && end(to) == *target);
            if follows || here == target.as_ref() && !found.symbolic.contains_key(name) {
                continue;
            }
            applied.changed += 1;
            if let Some(here) = here
                && Some(here) != target.as_ref()
                && wanted.known.get(name) != Some(here)
                && !target.is_some_and(|target| self.contains(target, *here))
            {
                // With its value in the name: another conflict of the same ref, or of one below it, has another place.
                let name = name.trim_start_matches("refs/");
                let other = format!("{CONFLICTS}{}/{name}-{here}", wanted.node);
                kept.put(&other, *here);
                applied.kept.push(other);
            }
            let commands = if target.is_some() { &mut moved } else { &mut gone };
            commands.set(name, *target, here.copied());
        }
        // Ordinary from now on, though the log does not change their value.
        for name in unlinked.iter().filter(|name| !wanted.refs.contains_key(*name)) {
            applied.changed += 1;
            moved.set(name, end(name), end(name));
        }
        for (entry, oid) in found.entries.iter().filter(|(entry, _)| wanted.refs.contains_key(*entry)) {
            applied.changed += 1;
            gone.set_real(entry.as_bytes(), None, Some(*oid));
        }
        if gives_way(wanted, &found) {
            self.update_refs(&[kept.0, gone.0].concat(), wanted.stale, true)?;
            (kept, gone) = (Commands::default(), Commands::default());
        }
        if applied.changed > 0 {
            self.update_refs(&[kept.0, gone.0, moved.0].concat(), wanted.stale, true)?;
        }
        for (name, to) in &links {
            applied.changed += 1;
            self.link(name, to)?;
        }
        if !wanted.head.is_empty() && self.head() != wanted.head {
            self.link("HEAD", wanted.head)?;
        }
        Ok(applied)
    }

    /// Makes these changes in one transaction, if all refs are what they say.
    ///
    /// # Errors
    /// [`GitError`]; nothing was changed then.
    pub fn change(&self, changes: &[RefChange]) -> Result<(), GitError> {
        self.update_refs(&commands(changes), Duration::MAX, true)
    }

    /// Whether [`Git::change`] would make these changes now.
    ///
    /// # Errors
    /// What it would say.
    pub fn try_change(&self, changes: &[RefChange]) -> Result<(), GitError> {
        self.update_refs(&commands(changes), Duration::MAX, false)
    }

    /// Makes a ref symbolic, durably.
    fn link(&self, name: &str, to: &str) -> Result<(), GitError> {
        self.run(&["symbolic-ref", name, to], Input::Nothing)?;
        flush_refs(self.dir(), [name.as_bytes()])
    }

    /// Whether one commit has another in its history.
    fn contains(&self, one: Oid, other: Oid) -> bool {
        self.run(&["merge-base", "--is-ancestor", &other.to_string(), &one.to_string()], Input::Nothing)
            .is_ok()
    }

    /// One durable transaction, in the words of `git update-ref --stdin`. A lock that a killed process has left is removed if it is old enough.
    fn update_refs(&self, commands: &[u8], stale: Duration, commit: bool) -> Result<(), GitError> {
        let end: &[u8] = if commit { b"commit" } else { b"abort" };
        let commands = [b"start\n", commands, b"prepare\n", end, b"\n"].concat();
        for _ in 0..MAX_LOCKS {
            match self.run(&["update-ref", "--no-deref", "--stdin"], Input::Bytes(&commands)) {
                Err(GitError::Refused { said, .. }) if self.unlock(&said, stale) => {}
                Ok(_) if commit => {
                    let lines = commands.split(|byte| *byte == b'\n');
                    let names = lines.filter_map(|line| line.split(|byte| *byte == b' ').nth(1));
                    return flush_refs(self.dir(), names);
                }
                done => return done.map(drop),
            }
        }
        Err(self.unfit("its refs are locked by many processes that have exited"))
    }
}

fn commands(changes: &[RefChange]) -> Vec<u8> {
    let mut commands = Commands::default();
    changes.iter().for_each(|change| commands.set(&change.name, change.new, change.old));
    commands.0
}
