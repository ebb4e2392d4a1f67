//! `mount.velo`: the name by which `mount`(8) runs this program, for /etc/fstab and systemd.
//!
//! It is called as `mount.velo SOURCE DIR [-sfnv] [-N NAMESPACE] [-o OPTIONS] [-t TYPE]`. That becomes `velo
//! mount --background …`.

use std::ffi::{OsStr, OsString};
use std::path::Path;

const NAME: &str = "mount.velo";

/// Options that become flags of `velo mount`.
const FLAGS: [(&str, &str); 4] = [
    ("lazy", "--lazy"),
    ("noexec", "--no-exec"),
    ("no-passthrough", "--no-passthrough"),
    ("no-profile", "--no-profile"),
];
/// Options with values: `GLOBAL` become flags of `velo`, and `VALUES` flags of `velo mount`.
const GLOBAL_VALUE_OPTIONS: [&str; 3] = ["config", "data-dir", "instance"];
const MOUNT_VALUE_OPTIONS: [&str; 2] = ["timeout", "writable"];
/// Options that apply to every Velo mount, or are meant for other readers of /etc/fstab.
const IGNORED: [&str; 20] = [
    "ro",
    "rw",
    "defaults",
    "exec",
    "suid",
    "nosuid",
    "dev",
    "nodev",
    "auto",
    "noauto",
    "user",
    "nouser",
    "users",
    "nofail",
    "_netdev",
    "atime",
    "noatime",
    "relatime",
    "async",
    "allow_other",
];

/// Translates the arguments of `mount.velo`, and returns others unchanged. Returns `None` for a fake mount
/// (`-f`).
pub fn translate(arguments: Vec<OsString>) -> Result<Option<Vec<OsString>>, String> {
    let program_name = arguments.first().map(Path::new).and_then(Path::file_name);
    if program_name != Some(OsStr::new(NAME)) {
        return Ok(Some(arguments));
    }
    let mut operands = Vec::new();
    let mut global = vec![OsString::from("velo")];
    let mut flags = Vec::new();
    let mut is_fake = false;
    let mut ignores_unknown = false;
    let mut options = Vec::new();
    let mut rest = arguments.into_iter().skip(1);
    while let Some(argument) = rest.next() {
        let text = argument.to_string_lossy().into_owned();
        match text.strip_prefix('-').filter(|letters| !letters.is_empty()) {
            None => operands.push(argument),
            Some("o") => options.extend(rest.next()),
            Some("N" | "t") => _ = rest.next(),
            Some(letters) => {
                is_fake |= letters.contains('f');
                ignores_unknown |= letters.contains('s');
            }
        }
    }
    for option in options.iter().flat_map(|all| all.to_str().unwrap_or_default().split(',')) {
        let (name, value) = option.split_once('=').unwrap_or((option, ""));
        if let Some((_, flag)) = FLAGS.iter().find(|(flag_option, _)| *flag_option == option) {
            flags.push(OsString::from(flag));
        } else if GLOBAL_VALUE_OPTIONS.contains(&name) && !value.is_empty() {
            global.push(format!("--{option}").into());
        } else if MOUNT_VALUE_OPTIONS.contains(&name) && !value.is_empty() {
            flags.push(format!("--{option}").into());
        } else if !IGNORED.contains(&option)
            && !option.starts_with("x-")
            && !option.is_empty()
            && !ignores_unknown
        {
            return Err(format!("{NAME} does not know the option `{option}`: see `velo mount --help`"));
        }
    }
    if is_fake {
        return Ok(None);
    }
    let [source, dir] = <[OsString; 2]>::try_from(operands)
        .map_err(|_| format!("{NAME} needs an id, a name or a URL, and a directory"))?;
    global.extend(["--quiet".into(), "mount".into(), "--background".into()]);
    global.extend(flags);
    global.extend(["--".into(), source, dir]);
    Ok(Some(global))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn translated(line: &str) -> Result<Option<String>, String> {
        let words = translate(line.split(' ').map(OsString::from).collect())?;
        Ok(words.map(|words| words.join(OsStr::new(" ")).into_string().expect("valid UTF-8")))
    }

    #[test]
    fn mount_becomes_velo_mount() {
        let line = "/sbin/mount.velo models/llama-3 /srv/llama -o rw,noexec,_netdev,x-systemd.automount,lazy,timeout=5s,instance=1";
        let wanted = "velo --instance=1 --quiet mount --background --no-exec --lazy --timeout=5s -- models/llama-3 /srv/llama";
        assert_eq!(translated(line), Ok(Some(wanted.to_owned())));
        assert_eq!(translated("mount.velo a /b -f"), Ok(None));
        assert_eq!(translated("velo mount a /b"), Ok(Some("velo mount a /b".to_owned())));
    }

    #[test]
    fn an_unknown_option_is_named_in_the_error() {
        let refused = translated("mount.velo a /b -o ro,uid=5").expect_err("an unknown option");
        assert!(refused.contains("`uid=5`"), "{refused}");
        assert!(translated("mount.velo a /b -s -o uid=5").is_ok());
        assert!(translated("mount.velo a").is_err());
    }
}
