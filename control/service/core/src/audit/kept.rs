//! The oldest lines of the audit log. Each caller has an equal claim on their file, so a flood displaces only its own.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader, BufWriter, Write as _};
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use serde::Deserialize;

/// The fields of a line that identify its caller, from the most reliable.
#[derive(Default, Deserialize)]
struct Caller {
    team: Option<String>,
    token_id: Option<String>,
    user: Option<String>,
    key: Option<String>,
    address: Option<IpAddr>,
}

/// Calls `visit` with the caller and the bytes of each line.
fn read(paths: [&Path; 2], mut visit: impl FnMut(String, &[u8]) -> io::Result<()>) -> io::Result<()> {
    let mut line = Vec::new();
    for path in paths.into_iter().filter(|path| path.exists()) {
        let mut file = BufReader::new(File::open(path)?);
        while file.read_until(b'\n', &mut line)? > 0 {
            let Caller { team, token_id, user, key, address } =
                serde_json::from_slice(&line).unwrap_or_default();
            visit(
                team.or(token_id).or(user).or(key).or(address.map(|ip| ip.to_string())).unwrap_or_default(),
                &line,
            )?;
            line.clear();
        }
    }
    Ok(())
}

/// Returns the most that one caller gets in a max-min fair division.
fn fair_share(mut demands: Vec<u64>, mut total: u64) -> u64 {
    demands.sort_unstable();
    for (demand, callers) in demands.iter().zip((1..=demands.len() as u64).rev()) {
        if *demand > total / callers {
            return total / callers;
        }
        total -= demand;
    }
    u64::MAX
}

/// Appends the lines of `newer` to `kept`, and drops the oldest ones of the callers that exceed their share.
pub(super) fn add(kept: &Path, newer: &Path, max_bytes: u64) -> io::Result<()> {
    if !newer.exists() {
        return Ok(());
    }
    let mut remaining = HashMap::<String, u64>::new();
    read([kept, newer], |caller, line| {
        *remaining.entry(caller).or_default() += line.len() as u64;
        Ok(())
    })?;
    let share = fair_share(remaining.values().copied().collect(), max_bytes);
    let file = tempfile::Builder::new()
        .permissions(PermissionsExt::from_mode(0o640))
        .tempfile_in(kept.parent().unwrap_or(kept))?;
    let mut output = BufWriter::new(file);
    read([kept, newer], |caller, line| {
        let bytes = remaining.entry(caller).or_default();
        if *bytes <= share {
            return output.write_all(line);
        }
        *bytes = bytes.saturating_sub(line.len() as u64);
        Ok(())
    })?;
    output.into_inner()?.persist(kept)?;
    Ok(())
}
