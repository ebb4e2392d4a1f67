//! Spreads connections over the addresses of a server. The C library sorts them, so that all connections would
//! go to the first one, and S3 limits the rate of each.

use std::net::SocketAddr;

use reqwest::dns::{Addrs, Name, Resolve, Resolving};

/// The system's resolver, with a random first address.
pub(super) struct SpreadingResolver;

impl Resolve for SpreadingResolver {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move { Ok(Box::new(resolve(name.as_str()).await?) as Addrs) })
    }
}

/// Returns the addresses of a host, without a port.
pub(super) async fn resolve(host: &str) -> std::io::Result<std::vec::IntoIter<SocketAddr>> {
    let mut addresses: Vec<SocketAddr> = tokio::net::lookup_host((host, 0)).await?.collect();
    // Without randomness, the order is that of the system.
    rotate_preferred(&mut addresses, getrandom::u32().unwrap_or(0) as usize);
    Ok(addresses.into_iter())
}

/// Rotates the leading addresses of the first family. The system prefers that family because it has a route.
fn rotate_preferred(addresses: &mut [SocketAddr], steps: usize) {
    let preferred = addresses.chunk_by_mut(|a, b| a.is_ipv4() == b.is_ipv4()).next();
    if let Some(preferred) = preferred {
        preferred.rotate_left(steps % preferred.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_address_of_the_preferred_family_comes_first() {
        let all: [SocketAddr; 3] =
            ["127.0.0.1:0", "127.0.0.2:0", "[::1]:0"].map(|text| text.parse().expect("an address"));
        for (steps, expected) in [(0, [0, 1, 2]), (1, [1, 0, 2]), (2, [0, 1, 2])] {
            let mut addresses = all;
            rotate_preferred(&mut addresses, steps);
            assert_eq!(addresses, expected.map(|index| all[index]));
        }
        rotate_preferred(&mut [], 1);
    }
}
