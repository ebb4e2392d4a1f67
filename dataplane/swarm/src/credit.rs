//! The credit for reads from zones whose traffic is limited. The caller obtains it, because all nodes of this
//! zone share the limit. A read may overdraw the credit, and the next grant pays for that.

use std::collections::BTreeMap;

#[derive(Debug, Default)]
struct Account {
    bytes: i64,
    awaits_grant: bool,
}

/// One account for each limited zone. A *route* is the list of remote zones that a read crosses.
#[derive(Debug, Default)]
pub(crate) struct Credit {
    accounts: BTreeMap<String, Account>,
    /// Zones for which the caller must obtain credit.
    pub(crate) requests: Vec<String>,
}

impl Credit {
    pub(crate) fn limit(&mut self, zone: &str) {
        self.accounts.entry(zone.to_owned()).or_default();
    }

    pub(crate) fn is_limited(&self, route: &[String]) -> bool {
        route.iter().any(|zone| self.accounts.contains_key(zone))
    }

    pub(crate) fn allows(&self, route: &[String]) -> bool {
        route.iter().filter_map(|zone| self.accounts.get(zone)).all(|account| account.bytes > 0)
    }

    /// Requests the credit that a route lacks.
    pub(crate) fn request(&mut self, route: &[String]) {
        for zone in route {
            if let Some(account) = self.accounts.get_mut(zone).filter(|account| account.bytes <= 0)
                && !std::mem::replace(&mut account.awaits_grant, true)
            {
                self.requests.push(zone.clone());
            }
        }
    }

    pub(crate) fn grant(&mut self, zone: &str, bytes: u64) {
        if let Some(account) = self.accounts.get_mut(zone) {
            *account = Account { bytes: account.bytes.saturating_add_unsigned(bytes), awaits_grant: false };
        }
    }

    pub(crate) fn spend(&mut self, route: &[String], bytes: u64) {
        self.update(route, |balance| balance.saturating_sub_unsigned(bytes));
    }

    /// Refunds bytes that were requested but not sent.
    pub(crate) fn refund(&mut self, route: &[String], bytes: u64) {
        self.update(route, |balance| balance.saturating_add_unsigned(bytes));
    }

    fn update(&mut self, route: &[String], change: impl Fn(i64) -> i64) {
        for zone in route {
            if let Some(account) = self.accounts.get_mut(zone) {
                account.bytes = change(account.bytes);
            }
        }
    }
}
