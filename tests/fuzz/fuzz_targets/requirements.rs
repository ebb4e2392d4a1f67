//! Any text is parsed or refused, and a leading comment changes nothing.
#![no_main]

use velo_env::Requirements;

libfuzzer_sys::fuzz_target!(|text: &str| {
    let parse = |prefix| Requirements::parse(&format!("{prefix}\n{text}")).ok();
    assert_eq!(parse(""), parse("# comment \\"));
});
