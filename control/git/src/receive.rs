//! The hook `proc-receive`: Git leaves the refs of a push to it, and it changes them in one transaction.
//!
//! Git itself changes each ref of a push by itself, and calls the hook `reference-transaction` twice for each. With this hook the nodes hear of a push
//! once, however many refs it has, and the log gets one entry. What Git decides by the repository's configuration, such as whether the current branch
//! may be deleted, is left to Git ("fall-through" in githooks(5)).

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::io::{self, Read, Write};
use std::os::fd::AsFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::process::{Command, ExitStatus, Stdio};

use crate::hook::owners_hook;
use crate::relay::{self, Pattern};
use crate::update_ref::Transaction;
use crate::{check_ref_name, flush_changes, packet};

/// So many symbolic refs are followed from one to the next, as Git does.
const MAX_LINKS: usize = 5;
/// What HEAD seems to point to where refs are not kept in files.
const ELSEWHERE: &[u8] = b"refs/heads/.invalid";

/// Who hears of changes. They are told as Git tells them, `OLD NEW REF` in each line, with the process that makes them.
pub trait Witness {
    /// All refs are locked, and nothing has changed.
    ///
    /// # Errors
    /// Why the change must not be made.
    fn prepared(&mut self, process: u32, changes: &[u8]) -> Result<(), String>;
    /// It is done.
    fn committed(&mut self, process: u32, changes: &[u8]);
    /// It is not going to happen.
    fn aborted(&mut self, process: u32, changes: &[u8]);
}

/// What becomes of a ref.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Outcome {
    /// Git changes it itself, or says why not.
    LeftToGit,
    Changed,
    Refused(String),
}

/// A ref that is to be changed.
#[derive(Debug, Clone)]
pub(crate) struct Wish {
    old: String,
    new: String,
    name: Vec<u8>,
    outcome: Outcome,
}

impl Wish {
    fn parse(line: &[u8]) -> io::Result<Self> {
        let mut words = line.splitn(3, |byte| *byte == b' ');
        let oid = |word: Option<&[u8]>| String::from_utf8(word?.to_vec()).ok().filter(|oid| oid.len() >= 40);
        let parts = (oid(words.next()), oid(words.next()), words.next());
        let (Some(old), Some(new), Some(name)) = parts else {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "Git sent a command without a ref"));
        };
        Ok(Self { old, new, name: name.to_vec(), outcome: Outcome::LeftToGit })
    }

    pub(crate) fn name(&self) -> &[u8] {
        &self.name
    }

    pub(crate) fn creates(&self) -> bool {
        self.old.bytes().all(|byte| byte == b'0')
    }

    pub(crate) fn deletes(&self) -> bool {
        self.new.bytes().all(|byte| byte == b'0')
    }

    /// As Git writes it; the ref may have another name there.
    pub(crate) fn line(&self, name: &[u8]) -> Vec<u8> {
        [self.old.as_bytes(), b" ", self.new.as_bytes(), b" ", name].concat()
    }

    /// In the words of `git update-ref --stdin`.
    fn command(&self) -> Vec<u8> {
        let (old, new, name) = (self.old.as_bytes(), self.new.as_bytes(), self.name.as_slice());
        match (self.creates(), self.deletes()) {
            (true, _) => [b"create ", name, b" ", new, b"\n"].concat(),
            (_, true) => [b"delete ", name, b" ", old, b"\n"].concat(),
            _ => [b"update ", name, b" ", new, b" ", old, b"\n"].concat(),
        }
    }
}

/// What the configuration and the state of a repository leave to Git.
#[derive(Debug, Default)]
struct Rules {
    /// Refs have other names here than in the push, or a push may make the repository shallow.
    all: bool,
    /// A branch may be checked out in a working tree.
    branches: bool,
    deny_deletes: bool,
    deny_non_fast_forwards: bool,
    /// The ref that HEAD means.
    head: Vec<u8>,
    /// For which refs the owner has a hook `proc-receive`.
    relayed: Vec<String>,
}

impl Rules {
    /// From what `git config --null --get-regexp` prints.
    fn parse(printed: &[u8]) -> Self {
        let mut rules = Self::default();
        for entry in String::from_utf8_lossy(printed).split('\0') {
            let (key, value) = entry.split_once('\n').unwrap_or((entry, "true"));
            let is_true = !matches!(value.to_ascii_lowercase().as_str(), "" | "0" | "false" | "no" | "off");
            match key {
                "receive.denydeletes" => rules.deny_deletes = is_true,
                "receive.denynonfastforwards" => rules.deny_non_fast_forwards = is_true,
                "receive.shallowupdate" => rules.all = is_true,
                "receive.procreceiverefs" => rules.relayed.push(value.to_owned()),
                _ => {}
            }
        }
        // Velo's own, which is read last.
        if let Some(own) = rules.relayed.iter().rposition(|value| value == "refs") {
            rules.relayed.remove(own);
        }
        rules
    }

    fn leave(&self, wish: &Wish, is_ancestor: impl Fn(&str, &str) -> bool) -> bool {
        // Git says what is wrong with `refs/x`, and with deleting what is not there.
        let has_folder = wish.name.strip_prefix(b"refs/").is_some_and(|rest| rest.contains(&b'/'));
        if self.all || !has_folder || wish.creates() && wish.deletes() {
            return true;
        }
        if !wish.name.starts_with(b"refs/heads/") {
            return false;
        }
        let may_be_head = wish.name == self.head || self.head == ELSEWHERE;
        self.branches
            || wish.deletes() && (self.deny_deletes || may_be_head)
            || self.deny_non_fast_forwards
                && !wish.creates()
                && !wish.deletes()
                && !is_ancestor(&wish.old, &wish.new)
    }
}

/// Why refs are not changed.
enum Refusal {
    /// Git cannot change at least one of them. The others may be changed without it.
    Some(String),
    /// None of them can be changed.
    All(String),
}

/// A push to a repository.
struct Push<'a> {
    repository: &'a Path,
    /// The folder with the hooks of the repository's owner.
    hooks: &'a Path,
    witness: &'a mut dyn Witness,
    /// What was said last.
    said: String,
}

impl Push<'_> {
    /// Tells whoever pushes; what holds for many refs is said once.
    fn say(&mut self, what: &str) {
        if self.said != what {
            eprintln!("{what}");
            what.clone_into(&mut self.said);
        }
    }

    /// Lets the owner's hook `reference-transaction` have its say.
    fn ask_owner(&self, phase: &str, changes: &[u8]) -> bool {
        let Some(hook) = owners_hook(self.hooks, "reference-transaction") else { return true };
        run(Command::new(hook).arg(phase), changes).is_ok_and(|status| status.success())
    }

    /// Changes all these refs, or none.
    fn change(&mut self, wishes: &[Wish]) -> Result<(), Refusal> {
        let transaction = Transaction::prepare(git(self.repository), wishes.iter().map(Wish::command));
        let transaction = transaction.map_err(Refusal::Some)?;
        let line = |wish: &Wish| [wish.line(&target(self.repository, &wish.name)).as_slice(), b"\n"].concat();
        let (process, changes): (u32, Vec<u8>) =
            (transaction.process(), wishes.iter().flat_map(line).collect());
        let refusal = if !self.ask_owner("prepared", &changes) {
            Some(Refusal::Some("error: the hook `reference-transaction` refuses the change".to_owned()))
        } else if let Err(reason) = self.witness.prepared(process, &changes) {
            self.witness.aborted(process, &changes);
            Some(Refusal::All(reason))
        } else {
            None
        };
        if let Some(refusal) = refusal {
            transaction.abort();
            self.ask_owner("aborted", &changes);
            return Err(refusal);
        }
        let done = transaction.commit();
        self.ask_owner(if done.is_ok() { "committed" } else { "aborted" }, &changes);
        // Before the nodes hear of it: after a power loss, the refs must not be behind the log.
        let flushed = flush_changes(self.repository, &changes).map_err(|error| format!("error: {error}"));
        // Where the commit failed in the middle, some refs may have changed: the nodes look.
        self.witness.committed(process, &changes);
        done.and(flushed).map_err(Refusal::All)
    }

    /// Changes as many of these refs as can be changed, in as few transactions as that takes.
    fn change_most(&mut self, wishes: &mut [Wish]) {
        let outcome = match self.change(wishes) {
            Ok(()) => Outcome::Changed,
            Err(Refusal::Some(_)) if wishes.len() > 1 => {
                let (some, others) = wishes.split_at_mut(wishes.len() / 2);
                self.change_most(some);
                return self.change_most(others);
            }
            Err(Refusal::Some(reason)) => {
                self.say(&reason);
                Outcome::Refused("failed to update ref".to_owned())
            }
            Err(Refusal::All(reason)) => {
                self.say(&reason);
                Outcome::Refused("refused by Velo".to_owned())
            }
        };
        wishes.iter_mut().for_each(|wish| wish.outcome = outcome.clone());
    }

    /// Why a ref may not be changed, whatever becomes of the others.
    fn refuse(&mut self, wish: &Wish) -> Option<String> {
        let name = String::from_utf8_lossy(&wish.name);
        if let Err(reason) = check_ref_name(&name)
            && !wish.deletes()
        {
            return Some(format!("cannot be replicated: {reason}"));
        }
        let update = owners_hook(self.hooks, "update")?;
        let name = OsStr::from_bytes(&wish.name);
        let allowed = run(Command::new(update).arg(name).args([&wish.old, &wish.new]), b"");
        (!allowed.is_ok_and(|status| status.success())).then(|| "hook declined".to_owned())
    }

    /// Decides on all refs of the push.
    fn take(&mut self, rules: &Rules, wishes: &mut [Wish]) {
        let is_ancestor = |old: &str, new: &str| {
            let mut asked = git(self.repository);
            asked.args(["merge-base", "--is-ancestor", old, new]).stdout(Stdio::null()).stderr(Stdio::null());
            asked.status().is_ok_and(|status| status.success())
        };
        let left: Vec<bool> = wishes.iter().map(|wish| rules.leave(wish, is_ancestor)).collect();
        let mut taken = Vec::with_capacity(wishes.len());
        for (at, wish) in wishes.iter_mut().enumerate().filter(|(at, _)| !left[*at]) {
            match self.refuse(wish) {
                Some(reason) => wish.outcome = Outcome::Refused(reason),
                None => taken.push((at, wish.clone())),
            }
        }
        let (places, mut taken): (Vec<usize>, Vec<Wish>) = taken.into_iter().unzip();
        if !taken.is_empty() {
            self.change_most(&mut taken);
        }
        places.into_iter().zip(taken).for_each(|(at, wish)| wishes[at] = wish);
    }
}

/// Git in a repository, as whoever pushes runs it.
fn git(repository: &Path) -> Command {
    let mut command = Command::new("git");
    command.env("GIT_DIR", repository);
    command
}

/// Runs a hook of the owner. Whoever pushes reads what it prints.
fn run(hook: &mut Command, input: &[u8]) -> io::Result<ExitStatus> {
    let output = io::stderr().as_fd().try_clone_to_owned()?;
    let mut child = hook.stdin(Stdio::piped()).stdout(output).spawn()?;
    if let Some(mut stdin) = child.stdin.take() {
        // It need not read it.
        let _ = stdin.write_all(input);
    }
    child.wait()
}

/// The ref that is changed when this one is: another one where it is symbolic. Symbolic refs that are not files are not found here, but when all refs are
/// compared with the log.
fn target(repository: &Path, name: &[u8]) -> Vec<u8> {
    let mut name = name.to_vec();
    for _ in 0..MAX_LINKS {
        let text = fs::read(repository.join(OsStr::from_bytes(&name))).unwrap_or_default();
        let Some(next) = text.strip_prefix(b"ref: ") else { break };
        name = next.trim_ascii_end().to_vec();
    }
    name
}

/// Frees refs that a push which was killed has left locked.
fn free(repository: &Path, rules: &Rules, wishes: &[Wish]) {
    let mut refs: BTreeSet<Vec<u8>> = wishes.iter().map(|wish| target(repository, &wish.name)).collect();
    refs.extend(wishes.iter().map(|wish| wish.name.clone()));
    if refs.contains(&rules.head) {
        refs.insert(b"HEAD".to_vec());
    }
    if wishes.iter().any(Wish::deletes) {
        refs.insert(b"packed-refs".to_vec());
    }
    crate::Git::new(repository).free(&refs, || {
        eprintln!("waiting for a few seconds: an interrupted push has left some refs locked");
    });
}

/// Answers receive-pack as the hook `proc-receive` of this repository (githooks(5)). `hooks` is the folder with the hooks of the repository's owner. Without a
/// witness Git changes all refs itself.
///
/// # Errors
/// What broke the connection to Git, which refuses the push then.
pub fn receive(
    repository: &Path,
    hooks: &Path,
    witness: Option<&mut dyn Witness>,
    input: &mut impl Read,
    output: &mut impl Write,
) -> io::Result<()> {
    let greeting = packet::read_list(input)?.into_iter().next().unwrap_or_default();
    let owners = owners_hook(hooks, "proc-receive");
    // Only the owner's hook wants them.
    let with_options = owners.is_some() && packet::has_word(&greeting, b"push-options");
    let answer = if with_options { &b"version=1\0push-options"[..] } else { b"version=1" };
    packet::write_list(output, [answer])?;
    let wishes = packet::read_list(input)?;
    let mut wishes: Vec<Wish> = wishes.iter().map(|line| Wish::parse(line)).collect::<io::Result<_>>()?;
    let options = if with_options { packet::read_list(input)? } else { Vec::new() };

    let mut settings = git(repository);
    settings.args(["config", "--null", "--get-regexp", r"^receive\."]).stderr(Stdio::null());
    let mut rules = Rules::parse(&settings.output()?.stdout);
    rules.all |= std::env::var_os("GIT_NAMESPACE").is_some_and(|namespace| !namespace.is_empty());
    rules.all |= repository.join("shallow").exists();
    rules.branches = fs::read_dir(repository.join("worktrees")).is_ok_and(|mut some| some.next().is_some());
    rules.head = target(repository, b"HEAD");

    free(repository, &rules, &wishes);

    let mut reports = Vec::new();
    if let Some(hook) = owners {
        let patterns: Vec<Pattern> = rules.relayed.iter().map(|text| Pattern::parse(text)).collect();
        let is_theirs = |wish: &Wish| patterns.iter().any(|pattern| pattern.matches(wish));
        let (theirs, others): (Vec<Wish>, Vec<Wish>) = wishes.into_iter().partition(is_theirs);
        reports = relay::ask(&hook, &greeting, &theirs, &options)?;
        wishes = others;
    }
    // An atomic push is one transaction of Git's, of which the nodes hear once as well.
    if let Some(witness) = witness.filter(|_| !packet::has_word(&greeting, b"atomic")) {
        Push { repository, hooks, witness, said: String::new() }.take(&rules, &mut wishes);
    }
    for Wish { name, outcome, .. } in &wishes {
        match outcome {
            Outcome::Refused(reason) => {
                reports.push([b"ng ", name.as_slice(), b" ", reason.as_bytes()].concat())
            }
            _ => reports.push([b"ok ", name.as_slice()].concat()),
        }
        if *outcome == Outcome::LeftToGit {
            reports.push(b"option fall-through".to_vec());
        }
    }
    packet::write_list(output, reports.iter().map(Vec::as_slice))
}

#[cfg(test)]
mod tests;
