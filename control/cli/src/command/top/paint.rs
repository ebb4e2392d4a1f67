//! Optional ANSI colours.

/// A text style, named by its meaning.
#[derive(Debug, Clone, Copy)]
pub enum Colour {
    Bold,
    Dim,
    Good,
    Warning,
    Bad,
    Active,
}

/// Applies colours if they are enabled.
#[derive(Debug, Clone, Copy)]
pub struct Paint(bool);

impl Paint {
    /// Enables colours on a terminal, unless it is dumb or `NO_COLOR` is set (<https://no-color.org>).
    pub fn new(terminal: bool) -> Self {
        let no_color = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        Self(terminal && !no_color && std::env::var_os("TERM").is_none_or(|term| term != "dumb"))
    }

    #[cfg(test)]
    pub fn none() -> Self {
        Self(false)
    }

    pub fn text(self, colour: Colour, text: &str) -> String {
        let code = match colour {
            Colour::Bold => 1,
            Colour::Dim => 2,
            Colour::Good => 32,
            Colour::Warning => 33,
            Colour::Bad => 31,
            Colour::Active => 36,
        };
        if self.0 && !text.is_empty() { format!("\x1b[{code}m{text}\x1b[0m") } else { text.to_owned() }
    }
}
