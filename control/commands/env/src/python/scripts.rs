//! The scripts of a venv, whose first lines lead to its interpreter.
//!
//! uv writes either the interpreter's path, which breaks when the venv moves, or a wrapper for the shell, which
//! Python takes for the script's docstring. A *movable* venv has a wrapper that starts with a form feed and `#`:
//! Python skips that line as a comment, and the shell runs it. For uv, such a venv is an ordinary one.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::Read as _;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::Result;
use aws_lc_rs::digest;
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;

use super::installed::metadata_dirs;
use crate::layout::{Existing, Layout, Written};

/// The line of `pyvenv.cfg` that marks a movable venv.
pub const MOVABLE: &str = "velo-movable = true";
/// The text before and after the interpreter in uv's wrapper.
const WRAPPER_START: &str = "\n'''exec' ";
const WRAPPER_END: &str = " \"$0\" \"$@\"\n' '''";
const SHELL: &str = "#!/bin/sh";
/// The longest `#!` line that all kernels read.
const MAX_SHEBANG_BYTES: usize = 127;

/// The way in which the scripts of a venv find its interpreter.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Style {
    /// By its path.
    Fixed,
    /// By uv's wrapper, as in a tree.
    Relocatable,
    /// By Velo's wrapper.
    Movable,
}

impl Style {
    pub fn of(venv: &Path) -> Result<Self> {
        Ok(match fs::read_to_string(venv.join("pyvenv.cfg"))? {
            config if config.contains("relocatable = true") => Self::Relocatable,
            config if config.contains(MOVABLE) => Self::Movable,
            _ => Self::Fixed,
        })
    }
}

/// A Python script, without the lines that start its interpreter.
struct Script<'a> {
    /// The interpreter's name in `bin`.
    python: String,
    /// The text from the end of those lines on.
    body: &'a [u8],
}

impl<'a> Script<'a> {
    /// Parses a script that uv has written for a tree, or for the venv with this `bin`.
    fn parse(text: &'a [u8], bin: &Path) -> Option<Self> {
        let (first, rest) = split_line(text)?;
        if first != SHELL.as_bytes() {
            return Self::of_venv(str::from_utf8(first.strip_prefix(b"#!")?).ok()?, rest, bin);
        }
        // uv repeats the declaration of an encoding before its wrapper.
        let rest = if rest.starts_with(b"\n#") { split_line(&rest[1..])?.1 } else { rest };
        let rest = rest.strip_prefix(WRAPPER_START.as_bytes())?;
        let end = rest.windows(WRAPPER_END.len()).position(|part| part == WRAPPER_END.as_bytes())?;
        let body = &rest[end + WRAPPER_END.len()..];
        let command = str::from_utf8(&rest[..end]).ok()?;
        match command.rsplit_once(")\"/") {
            Some((_directory_of_script, name)) => Some(Self { python: unquote(name)?, body }),
            None => Self::of_venv(&unquote(command)?, body, bin),
        }
    }

    /// Returns a script whose interpreter has this path, if that is in `bin`.
    fn of_venv(path: &str, body: &'a [u8], bin: &Path) -> Option<Self> {
        let (dir, python) = path.rsplit_once('/')?;
        let is_own = fs::canonicalize(dir).ok()? == bin.canonicalize().ok()?;
        (is_own && python.starts_with("py") && bin.join(python).is_symlink())
            .then(|| Self { python: python.to_owned(), body })
    }

    /// Returns the comment that declares the encoding. Python looks for it only in the first two lines.
    fn encoding(&self) -> Option<&[u8]> {
        let line = self.body.split(|byte| *byte == b'\n').nth(1)?.trim_ascii();
        (line.starts_with(b"#") && declares_encoding(&String::from_utf8_lossy(line))).then_some(line)
    }

    /// Returns the script as uv writes it for a venv that is not relocatable.
    fn fixed(&self, bin: &Path) -> Vec<u8> {
        let python = bin.join(&self.python);
        let path = python.as_os_str().as_bytes();
        if path.len() + 3 <= MAX_SHEBANG_BYTES && !path.contains(&b' ') {
            return [b"#!", path, self.body].concat();
        }
        let encoding = self
            .encoding()
            .filter(|line| !line.ends_with(b"utf-8 -*-"))
            .map(|line| [b"\n", line].concat())
            .unwrap_or_default();
        let quoted = [b"'", &escape(python.as_os_str())[..], b"'"].concat();
        [SHELL.as_bytes(), &encoding, WRAPPER_START.as_bytes(), &quoted, WRAPPER_END.as_bytes(), self.body]
            .concat()
    }

    /// Returns the script with Velo's wrapper, unless the path cannot be part of a comment. A copy of the script
    /// outside a venv uses the interpreter in `bin`.
    fn movable(&self, bin: &Path) -> Option<Vec<u8>> {
        let bin = String::from_utf8(escape(bin.as_os_str())).ok()?;
        if bin.contains(['\n', '\r']) || declares_encoding(&bin) {
            return None;
        }
        // The first word ends with a slash, so it cannot name a program.
        let wrapper = format!(
            "{SHELL}\n\x0c#/ 2>/dev/null || velo_bin=$(realpath -- \"$0\" 2>/dev/null || echo \"$0\"); \
             velo_bin=${{velo_bin%/*}}; [ -e \"$velo_bin/../pyvenv.cfg\" ] || velo_bin='{bin}'; \
             exec \"$velo_bin\"/'{}' \"$0\" \"$@\" ",
            self.python
        );
        Some([wrapper.as_bytes(), self.encoding().unwrap_or(b"#"), self.body].concat())
    }
}

/// Merges uv's two forms of `activate`. The relocatable one fails in shells such as dash, which do not tell a
/// script its path.
pub fn movable_activation(fixed: &str, relocatable: &str) -> Option<String> {
    let is_assignment = |line: &&str| line.starts_with("VIRTUAL_ENV=") && line.ends_with(['\'', '"']);
    let absolute = fixed.lines().find(is_assignment)?;
    let relative = relocatable.lines().find(is_assignment)?;
    let knows_path = r#"[ -n "${BASH_VERSION-}${ZSH_VERSION-}${KSH_VERSION-}" ]"#;
    Some(relocatable.replacen(
        relative,
        &format!("if {knows_path}; then\n    {relative}\nelse\n    {absolute}\nfi"),
        1,
    ))
}

fn declares_encoding(comment: &str) -> bool {
    comment.contains("coding:") || comment.contains("coding=")
}

/// Splits a text before its first newline.
fn split_line(text: &[u8]) -> Option<(&[u8], &[u8])> {
    Some(text.split_at(text.iter().position(|byte| *byte == b'\n')?))
}

/// Reads a word of uv's wrapper. It has single quotes, or octal bytes if the script is not in UTF-8.
fn unquote(word: &str) -> Option<String> {
    let Some(codes) = word.strip_prefix("\"$(printf %b ") else {
        return Some(word.strip_prefix('\'')?.strip_suffix('\'')?.replace("'\"'\"'", "'"));
    };
    let byte = |code: &str| u8::from_str_radix(code.strip_prefix("'\\'")?, 8).ok();
    String::from_utf8(codes.strip_suffix(")\"")?.split(' ').map(byte).collect::<Option<_>>()?).ok()
}

/// Escapes a text for single quotes of the shell.
fn escape(text: &OsStr) -> Vec<u8> {
    Vec::from_iter(text.as_bytes().split(|byte| *byte == b'\'')).join(&b"'\"'\"'"[..])
}

/// Returns the new content of a file, if it is a script that needs other first lines.
fn convert(file: &Path, bin: &Path, style: Style) -> Result<Option<Vec<u8>>> {
    let mut file = File::open(file)?;
    let mut text = Vec::new();
    file.by_ref().take(2).read_to_end(&mut text)?;
    if text == b"#!" {
        file.read_to_end(&mut text)?;
    }
    Ok(Script::parse(&text, bin).and_then(|script| match style {
        Style::Fixed => Some(script.fixed(bin)),
        Style::Relocatable => None,
        Style::Movable => script.movable(bin).or_else(|| Some(script.fixed(bin))),
    }))
}

/// Adds the scripts of the packages in `root` in the style of a venv, and each `RECORD` with their hashes.
pub fn add(layout: &mut Layout<'_>, root: &Path, venv: &Path, style: Style) -> Result<()> {
    let mut scripts = HashMap::new();
    let mut dirs = vec![PathBuf::from("bin")];
    while let Some(dir) = dirs.pop() {
        for entry in root.join(&dir).read_dir().into_iter().flatten().flatten() {
            let path = dir.join(entry.file_name());
            let metadata = entry.metadata()?;
            if metadata.is_dir() {
                dirs.push(path);
            } else if metadata.is_file()
                && let Some(script) = convert(&entry.path(), &venv.join("bin"), style)?
            {
                let mode = if metadata.mode() & 0o100 == 0 { 0o644 } else { 0o755 };
                scripts.insert(format!("../../../{}", path.display()), (path, script, mode));
            }
        }
    }
    if scripts.is_empty() {
        return Ok(());
    }
    for record in metadata_dirs(root).into_values().map(|dir| dir.join("RECORD")) {
        // The file is optional.
        let rows = fs::read_to_string(&record).unwrap_or_default();
        let mut has_script = false;
        let update = |row: &str| {
            let name = row.rsplitn(3, ',').last().unwrap_or_default();
            let Some((path, script, mode)) = scripts.get(name.trim_matches('"')) else {
                return format!("{row}\n");
            };
            has_script = true;
            layout.add_generated(path, script.clone(), *mode);
            let hash = BASE64_URL_SAFE_NO_PAD.encode(digest::digest(&digest::SHA256, script));
            format!("{name},sha256={hash},{}\n", script.len())
        };
        let text: String = rows.lines().map(update).collect();
        if has_script {
            layout.add_generated(record.strip_prefix(root)?, text.into_bytes(), 0o644);
        }
    }
    Ok(())
}

/// Converts the scripts that uv has installed, if the venv is movable.
pub fn convert_installed(venv: &Path) -> Result<()> {
    if Style::of(venv)? != Style::Movable {
        return Ok(());
    }
    let mut layout = Layout::default();
    add(&mut layout, venv, venv, Style::Movable)?;
    layout.install(venv, Existing::Replace, false, &mut Written::default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fixed_script_gets_a_wrapper_only_for_a_path_that_needs_one() {
        let text = format!("{SHELL}{WRAPPER_START}\"$(dirname -- \"$0\")\"/'python3'{WRAPPER_END}\nbody");
        let script = Script::parse(text.as_bytes(), Path::new("")).unwrap();
        let convert = |bin: &str| String::from_utf8(script.fixed(Path::new(bin))).unwrap();
        assert_eq!(convert("/a/bin"), "#!/a/bin/python3\nbody");
        assert_eq!(
            convert("/a 'b/bin"),
            format!("{SHELL}{WRAPPER_START}'/a '\"'\"'b/bin/python3'{WRAPPER_END}\nbody")
        );
    }
}
