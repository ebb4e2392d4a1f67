//! Finds the cluster again at the addresses that were given to `--join`.
//!
//! The stored addresses of all members may be outdated, as after a restart of all pods. A join address is often
//! a name or a service that outlives them, and any member may answer there. A node that has lost no member
//! dials none of them.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::{join_all, select_ok};
use velo_config::HostPort;
use velo_object::NodeId;
use velo_peers::membership::PeerState;

use super::AntiEntropy;
use crate::cluster::Cluster;
use crate::cluster::address::lookup;
use crate::cluster::contacts::Contact;

/// Interval of the check for new join addresses.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between attempts while no other member is alive, and while some are not.
const ALONE_INTERVAL: Duration = Duration::from_secs(3);
const PARTITION_INTERVAL: Duration = Duration::from_secs(30);
/// Number of addresses of one name that are tried in one attempt. The next attempt takes the next ones.
const ADDRESSES_PER_ATTEMPT: usize = 4;

/// Contacts the join addresses when they are new, and while members are lost. Never returns.
pub(crate) async fn rejoin_loop(sync: Arc<AntiEntropy>) {
    let cluster = &sync.cluster;
    let mut last_attempt = Instant::now();
    let mut attempts = 0;
    loop {
        let mut names = cluster.paths.read_join_addresses();
        cluster.contacts.retain(&names);
        let is_due = retry_interval(cluster).is_some_and(|interval| last_attempt.elapsed() >= interval);
        names.retain(|name| match cluster.contacts.get(name) {
            None => true,
            Some(contact) => is_due && !contact.is_ok_and(|(node, _)| cluster.roster().is_alive(&node)),
        });
        if !names.is_empty() {
            join_all(names.iter().map(|name| rejoin(&sync, name, attempts))).await;
            (last_attempt, attempts) = (Instant::now(), attempts + 1);
        }
        velo_runtime::tick(CHECK_INTERVAL).await;
    }
}

fn retry_interval(cluster: &Cluster) -> Option<Duration> {
    let roster = cluster.roster();
    if roster.is_alone(cluster.node) {
        return Some(ALONE_INTERVAL);
    }
    let has_lost_members =
        roster.iter().any(|entry| entry.state() != PeerState::Alive && !entry.member.record.is_ephemeral());
    has_lost_members.then_some(PARTITION_INTERVAL)
}

async fn rejoin(sync: &AntiEntropy, name: &HostPort, attempt: usize) {
    let cluster = &sync.cluster;
    let addresses = match lookup(name).await {
        Ok(addresses) => addresses,
        Err(error) => return cluster.contacts.set(name, Err(error)),
    };
    // At first, assume that the stored records are right. Gossip and anti-entropy are using them already.
    if attempt == 0
        && let Some(contact) = advertising_member(cluster, &addresses)
    {
        cluster.contacts.set(name, Ok(contact));
        return cluster.members_changed.notify_one();
    }
    let contact = find_member(cluster, addresses, attempt).await;
    cluster.contacts.set(name, contact.clone());
    let Ok((node, _)) = contact else { return };
    // If velod is down, the next attempt repeats this.
    let _ = sync.peers.velod.set_members(cluster.members()).await;
    if let Err(error) = sync.sync_with(node).await {
        return tracing::debug!(%name, %error, "cannot synchronise with the member at a join address");
    }
    let address = cluster.roster().get(&node).map(|entry| entry.member.record.gossip);
    if let (Some(gossip), Some(address)) = (cluster.gossip.get(), address) {
        gossip.announce(vec![(node, address)]).await;
    }
}

async fn find_member(cluster: &Cluster, mut addresses: Vec<SocketAddr>, attempt: usize) -> Contact {
    let first = (attempt * ADDRESSES_PER_ATTEMPT).checked_rem(addresses.len()).ok_or("it has no address")?;
    addresses.rotate_left(first);
    let velod = &cluster.peers().velod;
    let identify = |address| async move {
        match velod.identify(address).await {
            Ok(node) if node == cluster.node => Err("it leads to this node".to_owned()),
            Ok(node) if cluster.is_revoked(&node) => Err("the node there is revoked".to_owned()),
            Ok(node) => Ok((node, address)),
            Err(error) => Err(error.to_string()),
        }
    };
    let handshakes = addresses.into_iter().take(ADDRESSES_PER_ATTEMPT).map(identify).map(Box::pin);
    select_ok(handshakes).await.map(|(contact, _)| contact)
}

/// Returns another member that advertises one of these addresses.
fn advertising_member(cluster: &Cluster, addresses: &[SocketAddr]) -> Option<(NodeId, SocketAddr)> {
    cluster.members().into_iter().filter(|member| member.node != cluster.node).find_map(|member| {
        Some((member.node, member.addresses.into_iter().find(|address| addresses.contains(address))?))
    })
}
