//! The entries of an endpoint's address vector.

use std::collections::{HashMap, VecDeque};
use std::ffi::c_int;

use velo_fabric::rdma::table::EndpointName;

/// Entries that stay after their last queue pair. Removing one ends the provider's connection, while the peer may
/// still use it or already offer the next pair.
const MAX_UNUSED: usize = 64;

#[derive(Default)]
pub struct Addresses {
    by_name: HashMap<Vec<u8>, u64>,
    users: HashMap<u64, usize>,
    /// Oldest first.
    unused: VecDeque<u64>,
}

impl Addresses {
    /// Returns the address of a peer. Calls `insert` if there is none yet.
    pub fn acquire(
        &mut self,
        name: &EndpointName,
        insert: impl FnOnce() -> Result<u64, c_int>,
    ) -> Result<u64, c_int> {
        let address = self.by_name.get(name.as_bytes()).copied().map_or_else(insert, Ok)?;
        self.by_name.insert(name.as_bytes().to_vec(), address);
        self.unused.retain(|unused| *unused != address);
        *self.users.entry(address).or_default() += 1;
        Ok(address)
    }

    /// Ends one use of an address. Returns an address that the caller must remove.
    pub fn release(&mut self, address: u64) -> Option<u64> {
        let users = self.users.get_mut(&address)?;
        *users -= 1;
        if *users == 0 {
            self.users.remove(&address);
            self.unused.push_back(address);
        }
        let oldest = (self.unused.len() > MAX_UNUSED).then(|| self.unused.pop_front())??;
        self.by_name.retain(|_, address| *address != oldest);
        Some(oldest)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_oldest_unused_address_is_removed() {
        let mut addresses = Addresses::default();
        let mut removed = Vec::new();
        assert_eq!(addresses.acquire(&EndpointName::new(&[0]), || Ok(0)), Ok(0));
        for peer in 0..MAX_UNUSED as u8 + 3 {
            let address = addresses.acquire(&EndpointName::new(&[peer]), || Ok(peer.into())).unwrap();
            removed.extend(addresses.release(address));
        }
        assert_eq!(removed, [1, 2]);
        assert_eq!(addresses.acquire(&EndpointName::new(&[3]), || Err(-1)), Ok(3));
        assert_eq!(addresses.acquire(&EndpointName::new(&[1]), || Err(-1)), Err(-1));
    }
}
