//! [`DeviceList`]: selects RDMA ports in the syntax of `NCCL_IB_HCA`.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

const MAX_ENTRIES: usize = 64;

/// A list such as `mlx5_0,mlx5_1:2`. A leading `^` excludes the entries instead, and `=` after it disables prefixes.
/// The empty list selects everything.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DeviceList {
    excludes: bool,
    is_exact: bool,
    /// Each name with its port, if it has one.
    entries: Vec<(String, Option<u8>)>,
}

/// A device list is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DeviceListError {
    /// An entry is invalid.
    #[error(
        "`{0}` is not a device or port: write `mlx5_0` or `mlx5_0:2`, and `^` or `=` only at the start of the list"
    )]
    Entry(String),
    /// The list is too long.
    #[error("the list has more than {MAX_ENTRIES} entries: use a prefix such as `mlx5`")]
    TooLong,
}

impl DeviceList {
    /// Whether the list selects a port. An entry is a prefix only if `exists` knows no device with that name, so
    /// `mlx5_1` does not select `mlx5_10`.
    pub fn selects(&self, device: &str, port: u32, exists: impl Fn(&str) -> bool) -> bool {
        let matches = |(name, number): &(String, Option<u8>)| {
            let is_named = device == name || !self.is_exact && device.starts_with(name) && !exists(name);
            is_named && number.is_none_or(|number| u32::from(number) == port)
        };
        self.entries.is_empty() || self.entries.iter().any(matches) != self.excludes
    }

    /// Returns a list for each entry, which selects the ports that the entry names.
    pub fn entries(&self) -> impl Iterator<Item = Self> {
        self.entries.iter().map(|entry| Self {
            excludes: false,
            is_exact: self.is_exact,
            entries: vec![entry.clone()],
        })
    }

    /// Whether the list names the devices to use, as opposed to all or all but some.
    pub fn names_devices(&self) -> bool {
        !self.excludes && !self.entries.is_empty()
    }

    fn words(&self) -> Vec<String> {
        let mut marks = [(self.excludes, "^"), (self.is_exact, "=")]
            .map(|(is_set, mark)| if is_set { mark } else { "" })
            .concat();
        let word = |(name, port): &(String, Option<u8>)| {
            std::mem::take(&mut marks) + name + &port.map_or_else(String::new, |port| format!(":{port}"))
        };
        self.entries.iter().map(word).collect()
    }
}

impl FromStr for DeviceList {
    type Err = DeviceListError;

    fn from_str(text: &str) -> Result<Self, DeviceListError> {
        let mut rest = text.trim();
        let mut take_mark = |mark| rest.strip_prefix(mark).map(|after| rest = after.trim_start()).is_some();
        let excludes = take_mark('^');
        let is_exact = take_mark('=');
        let words = rest
            .split(|letter: char| letter == ',' || letter.is_whitespace())
            .filter(|word| !word.is_empty());
        let parse = |word: &str| {
            // Each entry may repeat the marks of the first.
            let bare = word.strip_prefix('^').filter(|_| excludes).unwrap_or(word);
            let bare = bare.strip_prefix('=').filter(|_| is_exact).unwrap_or(bare);
            parse_entry(bare).ok_or_else(|| DeviceListError::Entry(word.to_owned()))
        };
        let entries: Vec<_> = words.take(MAX_ENTRIES + 1).map(parse).collect::<Result<_, _>>()?;
        match entries.len() {
            0 => Ok(Self::default()),
            1..=MAX_ENTRIES => Ok(Self { excludes, is_exact, entries }),
            _ => Err(DeviceListError::TooLong),
        }
    }
}

fn parse_entry(word: &str) -> Option<(String, Option<u8>)> {
    let (name, port) = match word.split_once(':') {
        Some((name, port)) => (name, Some(port.parse().ok().filter(|port| *port > 0)?)),
        None => (word, None),
    };
    (!name.is_empty() && !name.contains(['/', '\0', '^', '='])).then(|| (name.to_owned(), port))
}

impl fmt::Display for DeviceList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.words().join(","))
    }
}

impl Serialize for DeviceList {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.words().serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for DeviceList {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged, expecting = "expected a list of names such as [\"mlx5_0\"], or one string")]
        enum Written {
            Text(String),
            List(Vec<String>),
        }
        match Written::deserialize(deserializer)? {
            Written::Text(text) => text.parse(),
            Written::List(words) => words.join(",").parse(),
        }
        .map_err(de::Error::custom)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_select_as_they_do_for_nccl() {
        let ports = [("mlx5_0", 1), ("mlx5_0", 2), ("mlx5_1", 1), ("mlx5_10", 1), ("irdma0", 1)];
        let exists = |name: &str| ports.iter().any(|(device, _)| *device == name);
        for (text, expected) in [
            ("", "01234"),
            ("mlx5", "0123"),
            ("=mlx5", ""),
            ("mlx5_1", "2"),
            ("=mlx5_0:2,mlx5_10:1", "13"),
            ("mlx5:1", "023"),
            ("^mlx5_0,irdma", "23"),
            ("^=mlx5_1, ^=mlx5_0:1,", "134"),
            (" mlx5_1 irdma0 ", "24"),
        ] {
            let list: DeviceList = text.parse().unwrap();
            let selected =
                ports.iter().enumerate().filter(|(_, (name, port))| list.selects(name, *port, exists));
            assert_eq!(selected.map(|(index, _)| index.to_string()).collect::<String>(), expected, "{text}");
        }
        for text in ["mlx5_0,^mlx5_1", "mlx5_0:0", "mlx5_0:x", ":1", "../mlx5_0", &"a,".repeat(65)] {
            assert!(text.parse::<DeviceList>().is_err(), "{text}");
        }
    }

    #[test]
    fn every_accepted_list_survives_being_written() {
        let mut state = 72u64;
        let mut accepted = 0;
        for length in (0..12).cycle().take(50_000) {
            let letter = |_| {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                ['^', '=', ',', ':', ' ', '1', '0', 'a', 'é'][(state >> 33) as usize % 9]
            };
            if let Ok(list) = (0..length).map(letter).collect::<String>().parse::<DeviceList>() {
                assert_eq!(list.to_string().parse(), Ok(list));
                accepted += 1;
            }
        }
        assert!(accepted > 5_000, "{accepted}");
    }
}
