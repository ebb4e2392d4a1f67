//! The references of commands, configuration keys, metrics and the HTTP API. `tests/readme` compares them with the
//! files in `docs/reference`.

mod api;

use clap::builder::StyledStr;
use clap::{Arg, Command};
use velo_core::metrics::Metrics;

use crate::help;

const NOTICE: &str =
    "<!-- `velo man --markdown docs/reference` generates this page. Edit the code instead. -->";
const COLUMNS: usize = 110;

/// Returns the name and the text of each page.
pub fn pages() -> [(&'static str, String); 6] {
    let openapi = velo_api::openapi::document();
    let page =
        |title: &str, blocks: Vec<String>| format!("{NOTICE}\n\n# {title}\n\n{}\n", blocks.join("\n\n"));
    [
        ("commands.md", page("Commands", commands())),
        ("keys.md", page("Configuration keys", keys())),
        ("metrics.md", page("Metrics", metrics())),
        ("api-routes.md", page("HTTP routes", api::routes(&openapi))),
        ("api-types.md", page("HTTP response types", api::types(&openapi))),
        ("openapi.json", format!("{openapi:#}\n")),
    ]
}

/// Wraps a paragraph, and escapes the characters that Markdown would interpret outside of code spans.
fn paragraph(text: &str, indent: &str) -> String {
    let escape = |(index, part): (usize, &str)| match index % 2 {
        0 => part.replace('*', "\\*").replace('<', "\\<"),
        _ => part.to_owned(),
    };
    let text: Vec<String> = text.split('`').enumerate().map(escape).collect();
    let text = text.join("`").split_whitespace().collect::<Vec<_>>().join(" ");
    let rest = " ".repeat(indent.len());
    let layout =
        textwrap::Options::new(COLUMNS).initial_indent(indent).subsequent_indent(&rest).break_words(false);
    let layout = layout.word_separator(textwrap::WordSeparator::AsciiSpace);
    textwrap::fill(&text, layout.word_splitter(textwrap::WordSplitter::NoHyphenation))
}

fn commands() -> Vec<String> {
    let mut velo = help::command();
    velo.build();
    let mut blocks =
        vec![paragraph(&format!("`velo help COMMAND` prints the same texts. {}", help::EXIT_STATUSES), "")];
    let entry = |(title, names): &(&str, &[&str])| {
        let links: Vec<String> = names.iter().map(|name| format!("[{name}](#velo-{name})")).collect();
        paragraph(&format!("{title}: {}", links.join(", ")), "- ")
    };
    blocks.push(help::GROUPS.iter().map(entry).collect::<Vec<_>>().join("\n"));
    blocks.push("## Global options".into());
    blocks.push(list_arguments(velo.get_arguments().filter(|argument| argument.is_global_set())));
    for (title, names) in help::GROUPS {
        blocks.push(format!("## {title}"));
        for command in names.iter().filter_map(|name| velo.find_subcommand(name)) {
            describe_command(command, "velo", &mut blocks);
        }
    }
    blocks.retain(|block| !block.is_empty());
    blocks
}

fn describe_command(command: &Command, parent: &str, blocks: &mut Vec<String>) {
    let path = format!("{parent} {}", command.get_name());
    blocks.push(format!("{} {path}", if parent == "velo" { "###" } else { "####" }));
    let about =
        command.get_long_about().or(command.get_about()).map(StyledStr::to_string).unwrap_or_default();
    for text in about.split("\n\n") {
        let is_preformatted = text.starts_with("  ");
        blocks.push(if is_preformatted {
            format!("```text\n{text}\n```")
        } else {
            paragraph(&sentence(text), "")
        });
    }
    let usage = command.clone().render_usage().to_string();
    let usage = usage.trim_start_matches("Usage:").lines().map(|line| line.trim().to_owned());
    let examples = help::examples(command, &path)
        .into_iter()
        .map(|help::Example { purpose, line }| format!("\n{purpose}\n{line}"));
    blocks.push(format!("```text\n{}\n```", usage.chain(examples).collect::<Vec<_>>().join("\n")));
    blocks.push(list_arguments(command.get_arguments().filter(|argument| !argument.is_global_set())));
    for child in command.get_subcommands().filter(|child| !child.is_hide_set() && child.get_name() != "help")
    {
        describe_command(child, &path, blocks);
    }
}

/// Adds the full stop that clap omits.
fn sentence(text: &str) -> String {
    let text = text.trim_end();
    if text.ends_with(['.', ':']) { text.to_owned() } else { format!("{text}.") }
}

fn list_arguments<'a>(arguments: impl Iterator<Item = &'a Arg>) -> String {
    let item = |argument: &Arg| {
        let help =
            argument.get_long_help().or(argument.get_help()).map(StyledStr::to_string).unwrap_or_default();
        let short = argument.get_short().map(|letter| format!("-{letter}, ")).unwrap_or_default();
        let mut text = format!("`{short}{argument}`: {}", sentence(&help));
        if argument.get_action().takes_values() {
            let values: Vec<String> =
                argument.get_possible_values().iter().map(|value| value.get_name().into()).collect();
            if !values.is_empty() {
                text.push_str(&format!(" Values: `{}`.", values.join("`, `")));
            }
            if let Some(default) = argument.get_default_values().first().filter(|default| !default.is_empty())
            {
                text.push_str(&format!(" Default: `{}`.", default.to_string_lossy()));
            }
        }
        if let Some(variable) = argument.get_env() {
            text.push_str(&format!(" Variable: `{}`.", variable.to_string_lossy()));
        }
        paragraph(&text, "- ")
    };
    let shown = arguments.filter(|argument| !argument.is_hide_set() && argument.get_id() != "help");
    shown.map(item).collect::<Vec<_>>().join("\n")
}

/// Converts the commented default file, whose keys a test of `velo-config` compares with the types.
fn keys() -> Vec<String> {
    let introduction = "Each key is shown with its default. [Configuration](../operation/configuration.md) explains where \
                        settings come from, and how values are written. A change needs a restart, unless the key says otherwise.";
    let mut blocks = vec![paragraph(introduction, "")];
    let mut section = "";
    let mut comment = String::new();
    for line in velo_config::DEFAULT_FILE.lines().skip_while(|line| !line.starts_with('[')) {
        if let Some(name) = line.strip_prefix('[') {
            section = name.trim_end_matches(']');
            blocks.push(format!("## {section}"));
        } else if let Some(text) = line.strip_prefix('#') {
            comment.push_str(text);
        } else if let Some((name, default)) = line.split_once(" = ") {
            let key = format!("{section}.{name}");
            let restart =
                if velo_config::is_reloadable(&key) { " It changes without a restart." } else { "" };
            blocks.push(paragraph(
                &format!("`{key} = {default}`: {}{restart}", std::mem::take(&mut comment)),
                "- ",
            ));
        }
    }
    blocks
}

fn metrics() -> Vec<String> {
    let introduction = "`/metrics` serves these families in the text format of Prometheus. Those of a fabric, a disk or a zone \
                        appear when the node has one. [Monitoring](../operation/monitoring.md) has the dashboards and alerts.";
    let rows = Metrics::families()
        .into_iter()
        .map(|family| format!("| `{}` | {} | {} |\n", family.name, family.kind, family.help));
    let table = format!("| metric | type | meaning |\n|---|---|---|\n{}", rows.collect::<String>());
    vec![paragraph(introduction, ""), table.trim_end().to_owned()]
}

#[cfg(test)]
mod tests {
    /// `docs/operation/upgrades.md` has the differences between releases.
    #[test]
    fn the_references_name_no_earlier_release() {
        for (name, text) in super::pages() {
            for phrase in ["0.14.0", "0.15.0", "0.16.0", "0.17.0", "Since 0.", "before 0.", "earlier release"]
            {
                assert!(!text.contains(phrase), "{name}: {phrase}");
            }
        }
    }
}
