//! Command-line errors: suggestions for synonyms of subcommands, and one-line messages for `--json`. clap
//! itself suggests corrections for typing errors.

use std::ffi::OsString;

use clap::CommandFactory as _;
use clap::error::{ContextKind, ContextValue, ErrorKind};

/// Synonyms and the subcommands that they may mean. The first one that exists at that level is suggested.
const SYNONYMS: &[(&[&str], &[&str])] = &[
    (&["delete", "remove", "del", "unlink", "erase", "drop"], &["rm", "revoke"]),
    (&["list", "dir", "show-all", "images"], &["ls", "peers"]),
    (&["add", "push", "upload", "store", "publish", "send", "share"], &["put", "add", "set"]),
    (&["pull", "download", "fetch", "cp", "copy", "receive", "clone"], &["get"]),
    (&["info", "show", "inspect", "describe", "details"], &["stat", "status", "log"]),
    (&["start", "serve", "server", "node"], &["up"]),
    (&["stop", "shutdown", "halt", "kill", "restart"], &["down"]),
    (&["settings", "configure", "configuration", "cfg", "reload"], &["config"]),
    (&["members", "nodes", "hosts"], &["peers"]),
    (&["clean", "cleanup", "gc", "evict", "free"], &["prune"]),
    (&["find", "locate", "which", "whereis", "holders"], &["where"]),
    (&["monitor", "watch", "live", "stats"], &["top", "watch", "status"]),
    (&["check", "scrub", "fsck"], &["verify", "status"]),
    (&["diagnose", "diag", "debug"], &["doctor"]),
    (&["web", "ui", "page", "gui"], &["dashboard"]),
    (&["speed", "speedtest", "iperf", "measure"], &["bench"]),
    (&["tag", "name", "alias"], &["ref", "set"]),
    (&["names", "refs", "tags"], &["ref"]),
    (&["rollback", "revert", "undo"], &["ref", "rollback"]),
    (&["history", "versions", "log"], &["ref", "log"]),
    (&["keep", "hold"], &["pin"]),
    (&["mirror", "copies", "distribute", "sync"], &["replicate", "update"]),
    (&["init", "create", "join", "invite", "revoke", "leave"], &["cluster", "init"]),
    (&["git", "repository", "repositories", "repos"], &["repo"]),
    (&["image", "disk", "snapshot"], &["vm"]),
];

/// Suggests the subcommand that a synonym means, and keeps internal flags out of the suggestions.
pub fn with_suggestion(error: clap::Error, arguments: impl Iterator<Item = OsString>) -> clap::Error {
    match error.kind() {
        ErrorKind::InvalidSubcommand => suggest_subcommand(error, arguments),
        ErrorKind::UnknownArgument => suggest_public_flag(error, arguments),
        _ => error,
    }
}

/// Returns the command that the arguments before `word` name.
fn command_before(word: &str, arguments: impl Iterator<Item = OsString>) -> clap::Command {
    let mut command = crate::Cli::command();
    for argument in arguments.take_while(|argument| argument != word) {
        if let Some(inner) = command.find_subcommand(&argument) {
            command = inner.clone();
        }
    }
    command
}

/// clap also suggests hidden flags, which only Velo's own processes may pass.
fn suggest_public_flag(mut error: clap::Error, arguments: impl Iterator<Item = OsString>) -> clap::Error {
    let Some(ContextValue::String(word)) = error.get(ContextKind::InvalidArg) else { return error };
    let Some(ContextValue::String(flag)) = error.get(ContextKind::SuggestedArg) else { return error };
    let command = command_before(word, arguments);
    let long = flag.strip_prefix("--");
    if flag == "--detached" {
        error.insert(ContextKind::SuggestedArg, ContextValue::String("--background".to_owned()));
    } else if command.get_arguments().any(|argument| argument.is_hide_set() && argument.get_long() == long) {
        error.remove(ContextKind::SuggestedArg);
    }
    error
}

fn suggest_subcommand(mut error: clap::Error, arguments: impl Iterator<Item = OsString>) -> clap::Error {
    let Some(ContextValue::String(word)) = error.get(ContextKind::InvalidSubcommand).cloned() else {
        return error;
    };
    let command = command_before(&word, arguments);
    let lower = word.to_lowercase();
    let candidates = SYNONYMS
        .iter()
        .filter(|(words, _)| words.contains(&lower.as_str()))
        .flat_map(|(_, candidates)| *candidates);
    if let Some(name) = candidates.copied().find(|name| command.find_subcommand(name).is_some()) {
        error.insert(ContextKind::SuggestedSubcommand, ContextValue::Strings(vec![name.to_owned()]));
    }
    error
}

/// Returns the error as one line, without colours and usage text.
pub fn message(error: &clap::Error) -> String {
    // The text of this error is the help.
    if error.kind() == ErrorKind::DisplayHelpOnMissingArgumentOrSubcommand {
        return "a subcommand is missing: add --help to list the subcommands".to_owned();
    }
    let text = error.render().to_string();
    let paragraphs = text.split("\n\n").map(str::trim);
    let relevant = paragraphs
        .take_while(|text| !text.starts_with("Usage:") && !text.starts_with("For more information"));
    let words = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let text = relevant.map(words).collect::<Vec<_>>().join("; ");
    text.strip_prefix("error: ").map_or(text.clone(), str::to_owned)
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    fn error_for(arguments: &[&str]) -> String {
        let all = ["velo"].iter().chain(arguments);
        let error = crate::Cli::try_parse_from(all).expect_err("invalid arguments");
        message(&with_suggestion(error, arguments.iter().map(OsString::from)))
    }

    #[test]
    fn reports_missing_subcommand() {
        let error = crate::Cli::try_parse_from(["velo", "--json", "ref"]).expect_err("missing subcommand");
        assert!(message(&error).starts_with("a subcommand is missing"), "{}", message(&error));
    }

    #[test]
    fn synonyms_suggest_subcommands() {
        for (arguments, command) in [
            (vec!["delete", "x"], "'rm'"),
            (vec!["list"], "'ls'"),
            (vec!["--json", "ref", "list"], "'ls'"),
            (vec!["vm", "remove", "x"], "'rm'"),
            (vec!["nodes"], "'peers'"),
        ] {
            let text = error_for(&arguments);
            assert!(text.contains(command), "{arguments:?}: {text}");
        }
    }

    #[test]
    fn only_public_flags_are_suggested() {
        for command in ["up", "mount"] {
            let text = error_for(&[command, "--detach"]);
            assert!(text.contains("'--background'") && !text.contains("--detached"), "{text}");
        }
        let text = error_for(&["mount", "--succesor"]);
        assert!(!text.contains("--successor"), "{text}");
        let text = error_for(&["up", "--servise"]);
        assert!(text.contains("'--service'"), "{text}");
    }

    #[test]
    fn every_synonym_maps_to_an_existing_command() {
        let commands = crate::Cli::command();
        for (words, candidates) in SYNONYMS {
            let exists = candidates.iter().any(|name| commands.find_subcommand(name).is_some());
            assert!(exists, "{words:?}");
            assert!(
                words.iter().all(|word| commands.find_subcommand(word).is_none()),
                "{words:?} are commands"
            );
        }
    }

    #[test]
    fn error_message_is_one_line() {
        let text = error_for(&["get"]);
        assert!(!text.contains('\n') && !text.starts_with("error") && !text.contains("Usage"), "{text}");
        assert!(text.contains("required"), "{text}");
    }
}
