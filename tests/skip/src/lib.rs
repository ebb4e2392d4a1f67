//! Reports the tests that cannot run, which Rust's test harness counts as passed.
#![forbid(unsafe_code)]

use std::env;
use std::fs::File;
use std::io::Write as _;

/// Reports that the current test, or a part of it, does not run. The reason goes to standard error, and to
/// the file in `VELO_SKIPS`, from which `tests/run` lists and counts the skips.
pub fn skip(reason: &str) {
    eprintln!("SKIP: {reason}");
    // A child process that has changed its user cannot open the file.
    if let Some(path) = env::var_os("VELO_SKIPS")
        && let Ok(mut file) = File::options().append(true).create(true).open(path)
    {
        // A single write keeps the lines of concurrent tests apart.
        let line = format!("SKIP: {}\t{}\n", reason.trim().replace(['\n', '\t'], " "), current_test());
        file.write_all(line.as_bytes()).expect("VELO_SKIPS can be written");
    }
}

fn current_test() -> String {
    match (env::var("NEXTEST_BINARY_ID"), env::var("NEXTEST_TEST_NAME")) {
        (Ok(program), Ok(test)) => format!("{program} {test}"),
        _ => std::thread::current().name().unwrap_or_default().to_owned(),
    }
}
