//! Finds the files of a venv that belong to no package, such as `pip.conf` or `sitecustomize.py`.

use std::collections::HashSet;
use std::fs;
use std::path::{Component, Path, PathBuf};

use anyhow::Result;

/// Returns the user's files and directories, relative to `venv`. `skeleton` is the new venv without packages.
pub fn find(venv: &Path, skeleton: &Path) -> Result<Vec<PathBuf>> {
    let (mut owned, mut is_same_version) = (HashSet::new(), false);
    // Usually `lib64` is a link, but virtualenv on Fedora creates a directory for compiled packages.
    for version in [children(venv, Path::new("lib"))?, children(venv, Path::new("lib64"))?].concat() {
        is_same_version |= skeleton.join(&version).exists();
        let site = version.join("site-packages");
        for metadata in children(venv, &site)?.into_iter().filter(|path| is_metadata(path)) {
            let record = fs::read(venv.join(metadata).join("RECORD")).unwrap_or_default();
            for row in String::from_utf8_lossy(&record).lines() {
                let path = recorded_path(&site, row);
                for ancestor in path.ancestors() {
                    if !owned.insert(ancestor.to_owned()) {
                        break;
                    }
                }
            }
        }
    }
    let (mut found, mut pending) = (Vec::new(), children(venv, Path::new(""))?);
    // Scripts and modules for another version of Python would not work.
    pending
        .retain(|path| is_same_version || !["bin", "lib", "lib64"].map(Path::new).contains(&path.as_path()));
    while let Some(path) = pending.pop() {
        if is_metadata(&path) || path.ends_with("__pycache__") {
            continue;
        }
        if owned.contains(&path) || skeleton.join(&path).symlink_metadata().is_ok() {
            pending.extend(children(venv, &path)?);
        } else {
            found.push(path);
        }
    }
    Ok(found)
}

fn is_metadata(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "dist-info")
}

/// Lists `dir` if it is a directory. All paths are relative to `root`.
fn children(root: &Path, dir: &Path) -> Result<Vec<PathBuf>> {
    if !root.join(dir).symlink_metadata().is_ok_and(|metadata| metadata.is_dir()) {
        return Ok(Vec::new());
    }
    root.join(dir).read_dir()?.map(|entry| Ok(dir.join(entry?.file_name()))).collect()
}

/// A row of `RECORD` has a path, a hash and a size. Only the path can have commas or quotes.
fn recorded_path(site: &Path, row: &str) -> PathBuf {
    let field = row.rsplitn(3, ',').last().unwrap_or_default();
    let quoted = field.strip_prefix('"').and_then(|field| field.strip_suffix('"'));
    let mut path = site.to_owned();
    for component in Path::new(&quoted.unwrap_or(field).replace("\"\"", "\"")).components() {
        if component == Component::ParentDir {
            path.pop();
        } else {
            path.push(component);
        }
    }
    path
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_of_packages_and_of_other_versions_are_not_the_users() {
        let dir = tempfile::tempdir().unwrap();
        let [venv, same, newer] = ["venv", "same", "newer"].map(|name| dir.path().join(name));
        let site = Path::new("lib/python3.11/site-packages");
        let in_site = ["a-1.dist-info/RECORD", "a/x,\"y\".py", "a/__pycache__/x.pyc", "a/downloaded"];
        let others = [
            "lib64/python3.11/site-packages/b-1.dist-info/RECORD",
            "lib64/python3.11/site-packages/a/x,\"y\".py",
            "bin/a",
            "bin/mine",
            "share/a/data",
            "src/checkout/file",
        ]
        .map(PathBuf::from);
        for path in in_site.map(|name| site.join(name)).iter().chain(&others) {
            fs::create_dir_all(venv.join(path).parent().unwrap()).unwrap();
            let record = "\"a/x,\"\"y\"\".py\",sha256=0,1\r\n../../../bin/a,,\n../../../share/a/data,,\n";
            fs::write(venv.join(path), record).unwrap();
        }
        fs::create_dir_all(same.join(site)).unwrap();
        let mut found = find(&venv, &same).unwrap();
        found.sort();
        assert_eq!(found, ["bin/mine".into(), site.join("a/downloaded"), "src".into()]);
        assert_eq!(find(&venv, &newer).unwrap(), [Path::new("src")]);
    }
}
