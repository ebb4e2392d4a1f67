//! The members that were found at the join addresses.

use std::collections::HashMap;
use std::net::SocketAddr;

use parking_lot::Mutex;
use velo_config::HostPort;
use velo_object::NodeId;
use velo_socket::Member;

/// A member and the address at which it has answered, or the reason why none has.
pub(crate) type Contact = Result<(NodeId, SocketAddr), String>;

/// The last result for each join address.
#[derive(Debug, Default)]
pub(crate) struct Contacts(Mutex<HashMap<HostPort, Contact>>);

impl Contacts {
    pub(crate) fn get(&self, name: &HostPort) -> Option<Contact> {
        self.0.lock().get(name).cloned()
    }

    pub(crate) fn set(&self, name: &HostPort, contact: Contact) {
        self.0.lock().insert(name.clone(), contact);
    }

    /// Removes the results of all other addresses.
    pub(crate) fn retain(&self, names: &[HostPort]) {
        self.0.lock().retain(|name, _| names.contains(name));
    }

    /// Describes the join addresses that have failed.
    pub(crate) fn failures(&self) -> Vec<String> {
        let describe = |(name, contact): (_, &Contact)| Some(format!("{name} ({})", contact.as_ref().err()?));
        self.0.lock().iter().filter_map(describe).collect()
    }

    /// Adds the contacts to a member list. An address that the member advertises comes first. Any other comes
    /// last, because it may be a proxy that content should bypass.
    pub(super) fn add_to(&self, members: &mut Vec<Member>) {
        for &(node, address) in self.0.lock().values().flatten() {
            match members.iter_mut().find(|member| member.node == node) {
                Some(member) if member.addresses.contains(&address) => {
                    member.addresses.sort_by_key(|other| *other != address);
                }
                Some(member) => member.addresses.push(address),
                None => {
                    members.push(Member {
                        node,
                        name: String::new(),
                        addresses: vec![address],
                        zone: String::new(),
                    });
                }
            }
        }
    }
}
