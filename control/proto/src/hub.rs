//! The budget of requests for the Hugging Face hub, which the whole cluster shares.
//!
//! The hub counts each request for a file, and refuses more than so many within some minutes. It answers with an address elsewhere, whose requests
//! it does not count. One member keeps the account: whoever wants to ask the hub for a file asks that member before. It says when, or which address
//! another member has got already. This module has no I/O and no clock.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::readers::Key;

/// For how long an address counts for those who do not know it yet. The hub signs addresses for an hour.
const ADDRESS_LASTS: Duration = Duration::from_secs(15 * 60);
/// For how long others wait for the answer that one member gets.
const ANSWER_TAKES: Duration = Duration::from_secs(10);
/// How soon they ask again.
const ASK_AGAIN: Duration = Duration::from_millis(100);
/// Files and accounts that are remembered.
const MOST: usize = 4096;

/// What a member says to the keeper of an account.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HubRequest {
    /// It wants to ask the hub for a file.
    Turn {
        /// The hub and the token.
        account: Key,
        /// The file.
        file: Key,
        /// The hash of an address that is refused by now.
        refused: Option<Key>,
    },
    /// The hub has answered.
    Heard {
        /// The hub and the token.
        account: Key,
        /// The file.
        file: Key,
        /// Where its bytes are.
        place: HubLocation,
        /// How many more requests the hub allows, and for how many milliseconds, if it says so.
        allows: Option<(u64, u64)>,
    },
    /// It wants an answer of the hub, which does not answer now.
    Known(Key),
    /// An answer of the hub, to be kept for that time.
    Keep(Key, #[serde(with = "serde_bytes")] Vec<u8>),
}

/// Where the bytes of a file are.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HubLocation {
    /// The hub has not said it.
    Unknown,
    /// The hub sends them itself: each range is a request to it.
    Hub,
    /// At this URL, for a while.
    Elsewhere(String),
}

/// What the keeper answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum HubResponse {
    /// The hub may be asked.
    Go,
    /// Another member is asking for this file: in so many milliseconds.
    Soon(u64),
    /// The hub allows nothing more for so many milliseconds.
    Later(u64),
    /// The file is at this URL.
    At(String),
    /// It has been noted.
    Noted,
    /// What the hub has said, if the callee knows it.
    Known(#[serde(with = "serde_bytes")] Option<Vec<u8>>),
}

#[derive(Debug, Clone, Copy)]
struct Account {
    left: u64,
    until: Instant,
}

#[derive(Debug, Clone)]
enum File {
    /// Somebody is asking the hub.
    Asked(Instant),
    /// The hub sends it itself.
    Hub(Instant),
    At(Instant, String),
}

impl File {
    fn is_current(&self, now: Instant) -> bool {
        let (since, lasts) = match self {
            Self::Asked(since) => (since, ANSWER_TAKES),
            Self::Hub(since) | Self::At(since, _) => (since, ADDRESS_LASTS),
        };
        now.duration_since(*since) < lasts
    }
}

/// The accounts that a member keeps.
#[derive(Debug, Default)]
pub struct Budget {
    accounts: HashMap<Key, Account>,
    files: HashMap<(Key, Key), File>,
}

impl Budget {
    /// Answers a member.
    pub fn answer(&mut self, now: Instant, question: HubRequest) -> HubResponse {
        if self.files.len() >= MOST {
            self.files.retain(|_, file| file.is_current(now));
        }
        if self.accounts.len() >= MOST {
            self.accounts.retain(|_, account| account.until > now);
        }
        match question {
            HubRequest::Turn { account, file, refused } => self.turn(now, account, file, refused),
            HubRequest::Heard { account, file, place, allows } => {
                let heard = match place {
                    HubLocation::Unknown => None,
                    HubLocation::Hub => Some(File::Hub(now)),
                    HubLocation::Elsewhere(address) => Some(File::At(now, address)),
                };
                match heard.filter(|_| self.files.len() < MOST) {
                    Some(heard) => _ = self.files.insert((account, file), heard),
                    None => _ = self.files.remove(&(account, file)),
                }
                if let Some((left, ms)) = allows.filter(|_| self.accounts.len() < MOST) {
                    let until = now + Duration::from_millis(ms.min(3_600_000));
                    let known = self.accounts.entry(account).or_insert(Account { left, until });
                    // Answers overtake each other: within one period only fewer are left.
                    let is_same = known.until > now && known.until + Duration::from_secs(2) > until;
                    *known = Account { left: if is_same { left.min(known.left) } else { left }, until };
                }
                HubResponse::Noted
            }
            // These are no requests to the hub.
            HubRequest::Known(_) => HubResponse::Known(None),
            HubRequest::Keep(..) => HubResponse::Noted,
        }
    }

    fn turn(&mut self, now: Instant, account: Key, file: Key, refused: Option<Key>) -> HubResponse {
        match self.files.get(&(account, file)).filter(|file| file.is_current(now)) {
            Some(File::At(_, address)) if refused != Some(*blake3::hash(address.as_bytes()).as_bytes()) => {
                return HubResponse::At(address.clone());
            }
            Some(File::Asked(_)) => return HubResponse::Soon(ASK_AGAIN.as_millis() as u64),
            _ => {}
        }
        if let Some(known) = self.accounts.get_mut(&account).filter(|known| known.until > now) {
            match known.left.checked_sub(1) {
                Some(left) => known.left = left,
                None => {
                    return HubResponse::Later((known.until.duration_since(now).as_millis() as u64).max(1));
                }
            }
        }
        let is_at_hub = matches!(self.files.get(&(account, file)), Some(File::Hub(_)));
        if !is_at_hub && self.files.len() < MOST {
            self.files.insert((account, file), File::Asked(now));
        }
        HubResponse::Go
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ACCOUNT: Key = [1; 32];

    fn turn(file: u8) -> HubRequest {
        HubRequest::Turn { account: ACCOUNT, file: [file; 32], refused: None }
    }

    fn heard(file: u8, place: HubLocation, allows: Option<(u64, u64)>) -> HubRequest {
        HubRequest::Heard { account: ACCOUNT, file: [file; 32], place, allows }
    }

    #[test]
    fn one_member_asks_for_a_file_and_the_others_get_its_address() {
        let (mut budget, now) = (Budget::default(), Instant::now());
        assert_eq!(budget.answer(now, turn(1)), HubResponse::Go);
        assert_eq!(budget.answer(now, turn(1)), HubResponse::Soon(100));
        assert_eq!(budget.answer(now + ANSWER_TAKES, turn(1)), HubResponse::Go, "the first has died");
        let at = |url: &str| HubLocation::Elsewhere(url.to_owned());
        budget.answer(now, heard(1, at("a"), None));
        assert_eq!(budget.answer(now, turn(1)), HubResponse::At("a".to_owned()));
        // It has ended: the first who notices gets a new one, the others take that.
        let refused = Some(*blake3::hash(b"a").as_bytes());
        let again = HubRequest::Turn { account: ACCOUNT, file: [1; 32], refused };
        assert_eq!(budget.answer(now, again.clone()), HubResponse::Go);
        budget.answer(now, heard(1, at("b"), None));
        assert_eq!(budget.answer(now, again), HubResponse::At("b".to_owned()));
        assert_eq!(budget.answer(now + ADDRESS_LASTS, turn(1)), HubResponse::Go);
        // Another token may not be used for it.
        let other = HubRequest::Turn { account: [2; 32], file: [1; 32], refused: None };
        assert_eq!(budget.answer(now, other), HubResponse::Go);
    }

    #[test]
    fn a_hub_that_sends_files_itself_is_asked_by_all_at_once() {
        let (mut budget, now) = (Budget::default(), Instant::now());
        assert_eq!(budget.answer(now, turn(1)), HubResponse::Go);
        budget.answer(now, heard(1, HubLocation::Hub, None));
        assert_eq!([(); 3].map(|()| budget.answer(now, turn(1))), [(); 3].map(|()| HubResponse::Go));
    }

    #[test]
    fn nobody_asks_more_often_than_the_hub_allows() {
        let (mut budget, now) = (Budget::default(), Instant::now());
        budget.answer(now, heard(0, HubLocation::Unknown, Some((2, 5000))));
        budget.answer(now, heard(0, HubLocation::Unknown, Some((9, 5000))));
        let answers = [1, 2, 3].map(|file| budget.answer(now, turn(file)));
        assert_eq!(answers, [HubResponse::Go, HubResponse::Go, HubResponse::Later(5000)]);
        assert_eq!(budget.answer(now + Duration::from_secs(5), turn(3)), HubResponse::Go);
        let later = now + Duration::from_secs(9);
        budget.answer(later, heard(0, HubLocation::Unknown, Some((0, 2000))));
        assert_eq!(budget.answer(later, turn(4)), HubResponse::Later(2000));
        budget.answer(later + Duration::from_secs(3), heard(0, HubLocation::Unknown, Some((100, 300_000))));
        assert_eq!(budget.answer(later + Duration::from_secs(3), turn(4)), HubResponse::Go);
    }
}
