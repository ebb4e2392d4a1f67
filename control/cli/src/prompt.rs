//! Reads secrets from the terminal.

use std::io::BufRead as _;

use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};

/// Reads a line from the terminal without echo.
pub fn secret(label: &str) -> anyhow::Result<String> {
    let stdin = std::io::stdin();
    eprint!("{label}");
    let original = tcgetattr(&stdin)?;
    let mut no_echo = original.clone();
    no_echo.local_modes -= LocalModes::ECHO;
    tcsetattr(&stdin, OptionalActions::Flush, &no_echo)?;
    let mut line = String::new();
    let read = stdin.lock().read_line(&mut line);
    tcsetattr(&stdin, OptionalActions::Flush, &original)?;
    eprintln!();
    read?;
    Ok(line.trim_end_matches(['\n', '\r']).to_owned())
}

/// Reads the text with an access token from the terminal, from standard input, or else from the environment.
pub fn access_token() -> anyhow::Result<String> {
    use std::io::{IsTerminal as _, Read as _};
    const MAX_INPUT_BYTES: u64 = 64 << 10;
    if std::io::stdin().is_terminal() {
        return secret("access token: ");
    }
    let mut input = Vec::new();
    std::io::stdin().take(MAX_INPUT_BYTES).read_to_end(&mut input)?;
    let text = String::from_utf8_lossy(&input).into_owned();
    Ok(velo_context::login::variable("VELO_ACCESS_TOKEN").filter(|_| input.is_empty()).unwrap_or(text))
}
