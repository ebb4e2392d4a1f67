//! The help of all commands: their groups, and their examples from `examples.txt`.

use std::sync::LazyLock;

use clap::{Command, CommandFactory as _};

/// The commands by task, with the everyday ones first.
pub const GROUPS: &[(&str, &[&str])] = &[
    ("Get started", &["up", "down", "demo"]),
    ("Move content", &["get", "put", "mount", "warm", "replicate"]),
    ("Find and name content", &["ls", "stat", "where", "ref"]),
    ("Manage disk space", &["du", "prune", "rm", "pin", "unpin", "purge"]),
    ("VM images, Git, containers and environments", &["vm", "repo", "oci", "env", "run"]),
    ("Watch and diagnose", &["status", "peers", "dashboard", "top", "doctor", "bench", "profile", "verify"]),
    (
        "Administer the cluster",
        &["config", "cluster", "token", "prefix", "login", "logout", "backup", "drain", "upgrade"],
    ),
    ("Integrate", &["daemon", "kubernetes", "csi", "completions"]),
];

pub const EXIT_STATUSES: &str = "Exit status: 0 success, 1 failure, 2 wrong usage, 3 not found, 4 node or peer not \
    reachable, 5 damaged content, 6 warnings (`velo doctor`), 130 interrupted.";

/// Each example has a line that says what it does, and a line with the command.
const EXAMPLES: &str = include_str!("examples.txt");
/// A command with subcommands shows the first example of this many of them.
const INHERITED_EXAMPLES: usize = 3;
/// Width of the list of commands.
const COLUMNS: usize = 100;

/// A command line and its purpose.
#[derive(Debug, Clone, Copy)]
pub struct Example {
    pub purpose: &'static str,
    pub line: &'static str,
}

/// Returns the command line with its complete help.
pub fn command() -> Command {
    let velo = with_examples(crate::Cli::command(), "velo");
    let style = *velo.get_styles().get_header();
    let mut list = String::new();
    for (title, names) in GROUPS {
        list.push_str(&format!("{style}{title}:{style:#}\n"));
        for command in names.iter().filter_map(|name| velo.find_subcommand(name)) {
            let name = format!("  {:<13}", command.get_name());
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            let indent = " ".repeat(name.len());
            let layout = textwrap::Options::new(COLUMNS).initial_indent(&name).subsequent_indent(&indent);
            list.push_str(&format!("{}\n", textwrap::fill(&about, layout)));
        }
        list.push('\n');
    }
    let template = format!(
        "{{about}}\n\n{{usage-heading}} {{usage}}\n\n{list}{style}Options:{style:#}\n{{options}}{{after-help}}"
    );
    let more = format!("`velo help COMMAND` describes a command, with examples.\n\n{EXIT_STATUSES}");
    velo.help_template(template).after_help(more)
}

/// Returns the examples of a command itself. `path` is its full name, such as `velo ref ls`.
pub fn examples(command: &Command, path: &str) -> Vec<Example> {
    let is_own = |example: &Example| {
        let Some(rest) = example.line.strip_prefix(path) else { return false };
        let next_word = rest.split_whitespace().next().unwrap_or_default();
        (rest.is_empty() || rest.starts_with(' ')) && command.find_subcommand(next_word).is_none()
    };
    all_examples().filter(is_own).collect()
}

fn all_examples() -> impl Iterator<Item = Example> {
    // Every start of the program needs them for each command.
    static PARSED: LazyLock<Vec<Example>> = LazyLock::new(|| {
        let mut lines = EXAMPLES.lines().filter(|line| !line.is_empty());
        std::iter::from_fn(|| Some(Example { purpose: lines.next()?, line: lines.next()? })).collect()
    });
    PARSED.iter().copied()
}

fn with_examples(command: Command, path: &str) -> Command {
    let child_path = |child: &Command| format!("{path} {}", child.get_name());
    let inherited =
        command.get_subcommands().filter_map(|child| examples(child, &child_path(child)).first().copied());
    let shown = examples(&command, path).into_iter().chain(inherited.take(INHERITED_EXAMPLES));
    let text: String = shown.map(|Example { purpose, line }| format!("\n  {purpose}\n  {line}")).collect();
    let style = *command.get_styles().get_header();
    let command = if text.is_empty() {
        command
    } else {
        command.after_help(format!("{style}Examples:{style:#}{text}"))
    };
    command.mut_subcommands(|child| {
        let path = child_path(&child);
        with_examples(child, &path)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn visible(command: &Command) -> impl Iterator<Item = &Command> {
        command.get_subcommands().filter(|child| !child.is_hide_set())
    }

    #[test]
    fn every_command_is_in_one_group() {
        let velo = command();
        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        let mut all: Vec<&str> = visible(&velo).map(Command::get_name).collect();
        grouped.sort_unstable();
        all.sort_unstable();
        assert_eq!(grouped, all);
    }

    #[test]
    fn every_command_has_an_example() {
        let velo = command();
        let mut pending: Vec<&Command> = visible(&velo).collect();
        while let Some(command) = pending.pop() {
            assert!(command.get_after_help().is_some(), "{} has no example", command.get_name());
            pending.extend(visible(command));
        }
    }

    #[test]
    fn every_example_is_a_valid_command_line() {
        for Example { purpose, line } in all_examples() {
            assert!(purpose.starts_with("# ") && line.starts_with("velo "), "{purpose}\n{line}");
            let words = shell_words::split(line).expect("the quotes match");
            let words = words.iter().take_while(|word| !["<", ">", "|"].contains(&word.as_str()));
            if let Err(error) = command().try_get_matches_from(words) {
                panic!("{line}: {error}");
            }
        }
    }
}
