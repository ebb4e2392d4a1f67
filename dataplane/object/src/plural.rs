//! Singular and plural forms for messages that contain a count.

/// Formats a number with a regular English noun: `1 file`, `2 copies`, `20,000 files`.
pub fn count(number: u64, noun: &str) -> String {
    let mut digits = number.to_string();
    for index in (1..digits.len().saturating_sub(2)).rev().step_by(3) {
        digits.insert(index, ',');
    }
    match noun.strip_suffix('y').filter(|stem| !stem.ends_with(['a', 'e', 'o', 'u'])) {
        Some(stem) => format!("{digits} {stem}{}", agree(number, "y", "ies")),
        None if noun.ends_with('s') => format!("{digits} {noun}{}", agree(number, "", "es")),
        None => format!("{digits} {noun}{}", agree(number, "", "s")),
    }
}

/// Selects the form of a word that agrees with `number`. In "1 of 3 nodes has", that is the first number.
pub fn agree<'a>(number: u64, singular: &'a str, plural: &'a str) -> &'a str {
    if number == 1 { singular } else { plural }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nouns_agree_with_their_number() {
        assert_eq!([0, 1, 999].map(|number| count(number, "copy")), ["0 copies", "1 copy", "999 copies"]);
        assert_eq!([1000, 100_000].map(|number| count(number, "key")), ["1,000 keys", "100,000 keys"]);
        assert_eq!([1, 2].map(|number| count(number, "address")), ["1 address", "2 addresses"]);
    }
}
