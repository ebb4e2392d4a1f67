//! The members that were found at the join addresses.

use std::collections::HashMap;
use std::net::SocketAddr;

use parking_lot::Mutex;
use velo_config::HostPort;
use velo_object::NodeId;
use velo_order::Order as _;
use velo_socket::Member;

/// A member and the address at which it has answered, or the reason why none has.
pub(crate) type Contact = Result<(NodeId, SocketAddr), String>;

#[derive(Debug)]
struct Entry {
    contact: Contact,
    /// Whether the member has advertised the address. If it no longer does, it has moved.
    was_advertised: bool,
}

/// The last result for each join address.
#[derive(Debug, Default)]
pub struct Contacts(Mutex<HashMap<HostPort, Entry>>);

impl Contacts {
    pub(crate) fn get(&self, name: &HostPort) -> Option<Contact> {
        self.0.lock().get(name).map(|entry| entry.contact.clone())
    }

    pub(crate) fn set(&self, name: &HostPort, contact: Contact) {
        self.0.lock().insert(name.clone(), Entry { contact, was_advertised: false });
    }

    /// Removes the results of all other addresses.
    pub(crate) fn retain(&self, names: &[HostPort]) {
        self.0.lock().retain(|name, _| names.contains(name));
    }

    /// Describes the join addresses that have failed.
    pub fn failures(&self) -> Vec<String> {
        let describe =
            |(name, entry): (_, &Entry)| Some(format!("{name} ({})", entry.contact.as_ref().err()?));
        self.0.lock().iter().filter_map(describe).collect()
    }

    /// Adds the contacts to a member list. An address that the member advertises comes first. Any other comes
    /// last, because it may be a proxy that content should bypass.
    pub(super) fn add_to(&self, members: &mut Vec<Member>) {
        let mut entries = self.0.lock();
        let mut additional = Vec::new();
        for entry in entries.values_mut() {
            let Ok((node, address)) = entry.contact else { continue };
            match members.iter_mut().find(|member| member.node == node) {
                Some(member) if member.addresses.contains(&address) => {
                    entry.was_advertised = true;
                    member.addresses.order_by_key(|other| *other != address);
                }
                _ if entry.was_advertised => {}
                _ => additional.push((node, address)),
            }
        }
        for (node, address) in additional {
            match members.iter_mut().find(|member| member.node == node) {
                Some(member) => member.addresses.push(address),
                None => members.push(Member {
                    node,
                    name: String::new(),
                    addresses: vec![address],
                    zone: String::new(),
                }),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proxy_stays_listed_but_a_withdrawn_address_does_not() {
        let contacts = Contacts::default();
        let node = NodeId::from_bytes([1; 32]);
        let [other, joined, proxy] = [1, 2, 3].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        for address in [joined, proxy] {
            contacts.set(&address.to_string().parse().expect("an address"), Ok((node, address)));
        }
        let dialled = |addresses| {
            let mut members = vec![Member { node, name: String::new(), addresses, zone: String::new() }];
            contacts.add_to(&mut members);
            members.remove(0).addresses
        };
        assert_eq!(dialled(vec![other, joined]), [joined, other, proxy]);
        assert_eq!(dialled(vec![other]), [other, proxy]);
    }
}
