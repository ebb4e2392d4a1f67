//! A bounded cache from IP addresses to MAC addresses, which also decides when to refresh an entry.

use std::collections::HashMap;
use std::net::IpAddr;

use super::Mac;
use crate::packet::limits;

/// Age at which an entry is refreshed. It stays in use meanwhile.
pub(super) const REFRESH_AFTER_MS: u64 = 20_000;
/// Age at which an entry expires.
pub(super) const EXPIRE_AFTER_MS: u64 = 30_000;
/// Minimum interval between two requests for the same neighbour.
const RETRY_INTERVAL_MS: u64 = 250;

const _: () = assert!(REFRESH_AFTER_MS + 4 * RETRY_INTERVAL_MS < EXPIRE_AFTER_MS);

#[derive(Debug, Clone, Copy)]
struct Entry {
    mac: Option<Mac>,
    confirmed_ms: u64,
    requested_ms: u64,
    last_used_ms: u64,
}

/// The result of a lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Lookup {
    pub(super) mac: Option<Mac>,
    /// Whether the caller should send a request now.
    pub(super) needs_request: bool,
}

/// The neighbour cache. It does not allocate after construction.
pub(super) struct Neighbours {
    entries: HashMap<IpAddr, Entry>,
    /// The last hit and its expiry time. A burst usually goes to one neighbour.
    last_hit: Option<(IpAddr, Mac, u64)>,
}

impl Neighbours {
    pub(super) fn new() -> Self {
        Self { entries: HashMap::with_capacity(2 * limits::MAX_NEIGHBOURS), last_hit: None }
    }

    /// Looks up `address`. If a request is due, it is recorded as sent.
    pub(super) fn lookup(&mut self, now_ms: u64, address: IpAddr) -> Lookup {
        if let Some((last, mac, until_ms)) = self.last_hit
            && last == address
            && now_ms < until_ms
        {
            return Lookup { mac: Some(mac), needs_request: false };
        }
        if let Some(entry) = self.entries.get_mut(&address) {
            entry.last_used_ms = now_ms;
            if now_ms.saturating_sub(entry.confirmed_ms) >= EXPIRE_AFTER_MS {
                entry.mac = None;
            }
            let fresh = entry.mac.is_some() && now_ms.saturating_sub(entry.confirmed_ms) < REFRESH_AFTER_MS;
            let needs_request = !fresh && now_ms.saturating_sub(entry.requested_ms) >= RETRY_INTERVAL_MS;
            if needs_request {
                entry.requested_ms = now_ms;
            }
            self.last_hit = entry.mac.filter(|_| fresh).map(|mac| {
                (address, mac, (now_ms + RETRY_INTERVAL_MS).min(entry.confirmed_ms + REFRESH_AFTER_MS))
            });
            return Lookup { mac: entry.mac, needs_request };
        }
        if self.entries.len() >= limits::MAX_NEIGHBOURS
            && let Some(oldest) =
                self.entries.iter().min_by_key(|(_, e)| e.last_used_ms).map(|(address, _)| *address)
        {
            self.entries.remove(&oldest);
        }
        let entry = Entry { mac: None, confirmed_ms: 0, requested_ms: now_ms, last_used_ms: now_ms };
        self.entries.insert(address, entry);
        Lookup { mac: None, needs_request: true }
    }

    /// Updates an existing entry. Unsolicited messages create no entries. A different MAC address only
    /// overrides a known one if `replace` is set.
    pub(super) fn learn(&mut self, now_ms: u64, address: IpAddr, mac: Mac, replace: bool) {
        if let Some(entry) = self.entries.get_mut(&address)
            && (replace || entry.mac.is_none_or(|cached| cached == mac))
        {
            entry.mac = Some(mac);
            entry.confirmed_ms = now_ms;
            self.last_hit = None;
        }
    }

    /// Clears the MAC address of an unreachable neighbour.
    pub(super) fn invalidate(&mut self, address: IpAddr) {
        if let Some(entry) = self.entries.get_mut(&address) {
            entry.mac = None;
            self.last_hit = None;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    const MAC: Mac = Mac([2, 0, 0, 0, 0, 9]);

    fn address(last: u32) -> IpAddr {
        Ipv4Addr::from(0x0a00_0000 + last).into()
    }

    #[test]
    fn requests_are_rate_limited_and_entries_expire() {
        let mut table = Neighbours::new();
        assert_eq!(table.lookup(5, address(1)), Lookup { mac: None, needs_request: true });
        assert_eq!(table.lookup(6, address(1)), Lookup { mac: None, needs_request: false });
        assert_eq!(
            table.lookup(5 + RETRY_INTERVAL_MS, address(1)),
            Lookup { mac: None, needs_request: true }
        );
        table.learn(300, address(1), MAC, false);
        for now in [300, 301, 300 + REFRESH_AFTER_MS - 1] {
            assert_eq!(table.lookup(now, address(1)), Lookup { mac: Some(MAC), needs_request: false });
        }
        assert_eq!(
            table.lookup(300 + REFRESH_AFTER_MS, address(1)),
            Lookup { mac: Some(MAC), needs_request: true }
        );
        assert_eq!(
            table.lookup(301 + REFRESH_AFTER_MS, address(1)),
            Lookup { mac: Some(MAC), needs_request: false }
        );
        assert_eq!(
            table.lookup(300 + EXPIRE_AFTER_MS, address(1)),
            Lookup { mac: None, needs_request: true }
        );
    }

    #[test]
    fn unsolicited_replies_create_no_entry_and_need_the_override_flag() {
        let mut table = Neighbours::new();
        table.learn(1, address(1), MAC, true);
        assert_eq!(table.lookup(2, address(1)).mac, None);
        table.learn(3, address(1), MAC, false);
        let other = Mac([2, 0, 0, 0, 0, 8]);
        table.learn(4, address(1), other, false);
        assert_eq!(table.lookup(5, address(1)).mac, Some(MAC));
        table.learn(6, address(1), other, true);
        assert_eq!(table.lookup(7, address(1)).mac, Some(other));
        table.invalidate(address(1));
        assert_eq!(table.lookup(8, address(1)).mac, None);
    }

    #[test]
    fn the_least_recently_used_entry_is_evicted() {
        let mut table = Neighbours::new();
        let capacity = table.entries.capacity();
        for i in 0..limits::MAX_NEIGHBOURS as u32 {
            table.lookup(u64::from(i), address(i));
            table.learn(u64::from(i), address(i), MAC, false);
        }
        let now = limits::MAX_NEIGHBOURS as u64;
        assert_eq!(table.lookup(now, address(0)).mac, Some(MAC));
        for i in 0..1000 {
            table.lookup(now + 1 + u64::from(i), address(1_000_000 + i));
        }
        assert_eq!(table.entries.len(), limits::MAX_NEIGHBOURS);
        // Tombstones reduce the reported capacity by a random amount, so only check that it has not grown.
        assert!(table.entries.capacity() <= capacity);
        assert!(!table.entries.contains_key(&address(1)));
    }
}
