//! The packages in a venv, and the files of a tree that depend on the venv's path.

use std::collections::HashMap;
use std::fs::{self, File};
use std::io::Read as _;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::Result;
use aws_lc_rs::digest;
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;

use super::requirements::normalise;
use crate::layout::Layout;
use crate::pool::{Unpacked, as_path};

/// A relocatable script starts as a shell script, which finds the interpreter beside it.
const RELOCATABLE_START: &str = "#!/bin/sh\n'''exec' \"$(";
const WRAPPER_END: &str = "' \"$0\" \"$@\"\n' '''";
/// The longest `#!` line that all kernels read.
const MAX_SHEBANG_BYTES: usize = 127;

/// Returns the entries of the `site-packages` of a venv or a tree.
pub fn site_entries(root: &Path) -> impl Iterator<Item = PathBuf> {
    let children = |dir: PathBuf| dir.read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
    children(root.join("lib")).flat_map(move |version| children(version.join("site-packages")))
}

/// Returns the `.dist-info` directories of a venv or a tree, by the names of their packages.
pub fn metadata_dirs(root: &Path) -> HashMap<String, PathBuf> {
    let name = |path: &Path| {
        Some(normalise(path.file_name()?.to_str()?.strip_suffix(".dist-info")?.rsplit_once('-')?.0))
    };
    site_entries(root).filter_map(|path| Some((name(&path)?, path))).collect()
}

/// Returns whether an installed package came from a tree. uv writes each `RECORD` anew, and lists no bytecode in it.
pub fn is_shared(metadata: &Path) -> bool {
    let read = |name: &str| fs::read_to_string(metadata.join(name)).unwrap_or_default();
    read("INSTALLER").trim() == "uv"
        && (read("RECORD").contains(".pyc,,")
            || metadata.join("RECORD").metadata().is_ok_and(|file| file.nlink() > 1))
}

/// Returns a script as uv writes it for a venv that is not relocatable. The shell's wrapper displaces a docstring.
fn with_interpreter_of(venv: &Path, script: &[u8]) -> Option<Vec<u8>> {
    let end = script.windows(WRAPPER_END.len()).position(|window| window == WRAPPER_END.as_bytes())?;
    let (_, name) = str::from_utf8(&script[..end]).ok()?.rsplit_once("/'")?;
    let python = venv.join("bin").join(name);
    let body = &script[end + WRAPPER_END.len()..];
    let path = python.as_os_str().as_bytes();
    if path.len() + 3 <= MAX_SHEBANG_BYTES && !path.contains(&b' ') {
        return Some([b"#!", path, body].concat());
    }
    let quoted = Vec::from_iter(path.split(|byte| *byte == b'\'')).join(&b"'\"'\"'"[..]);
    Some([b"#!/bin/sh\n'''exec' '", &quoted[..], WRAPPER_END.as_bytes(), body].concat())
}

/// Adds the scripts of a tree with the path of the venv, and a `RECORD` with their hashes.
pub fn add_scripts(layout: &mut Layout<'_>, tree: &Unpacked, venv: &Path) -> Result<()> {
    let root = tree.path();
    let mut rows = HashMap::new();
    for entry in tree.entries().iter().filter(|entry| entry.path.starts_with(b"bin/") && entry.has_content())
    {
        let path = as_path(entry.path);
        let mut start = Vec::new();
        File::open(root.join(path))?.take(RELOCATABLE_START.len() as u64).read_to_end(&mut start)?;
        if start == RELOCATABLE_START.as_bytes()
            && let Some(script) = with_interpreter_of(venv, &fs::read(root.join(path))?)
        {
            let hash = BASE64_URL_SAFE_NO_PAD.encode(digest::digest(&digest::SHA256, &script));
            rows.insert(format!("../../../{}", path.display()), format!("sha256={hash},{}", script.len()));
            layout.add_generated(path, script, entry.mode());
        }
    }
    if rows.is_empty() {
        return Ok(());
    }
    for record in metadata_dirs(&root).into_values().map(|dir| dir.join("RECORD")) {
        let update = |row: &str| match row.split_once(',').and_then(|(path, _)| rows.get_key_value(path)) {
            Some((path, values)) => format!("{path},{values}\n"),
            None => format!("{row}\n"),
        };
        let text: String = fs::read_to_string(&record)?.lines().map(update).collect();
        layout.add_generated(record.strip_prefix(&root)?, text.into_bytes(), 0o644);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_script_gets_a_wrapper_only_for_a_path_that_needs_one() {
        let script = format!("{RELOCATABLE_START}dirname -- \"$0\")\"/'python3{WRAPPER_END}\nbody");
        let convert = |venv: &str| {
            String::from_utf8(with_interpreter_of(Path::new(venv), script.as_bytes()).unwrap()).unwrap()
        };
        assert_eq!(convert("/a"), "#!/a/bin/python3\nbody");
        assert_eq!(
            convert("/a 'b"),
            format!("#!/bin/sh\n'''exec' '/a '\"'\"'b/bin/python3{WRAPPER_END}\nbody")
        );
    }
}
