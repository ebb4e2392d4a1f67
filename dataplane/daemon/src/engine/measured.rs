//! Reading from a node over one fabric alone, for whoever measures it.

use velo_config::Fabric;
use velo_object::NodeId;

use super::core::Engine;

impl Engine {
    /// From now on what comes from a node is read over this fabric, or over the best again.
    pub(super) fn read_over(&mut self, now: u64, node: NodeId, fabric: Option<Fabric>) {
        let only = fabric.and_then(|fabric| Some((fabric, self.rank_of(fabric)?)));
        self.peer(node).only = only;
        if let Some(fabric) = fabric.filter(|fabric| *fabric != Fabric::Tcp) {
            // The other side would end it as the worse of two.
            self.end_sets_where(node, |set| set.fabric != fabric);
            self.peer(node).fabrics.may_try_again(now, fabric);
        }
        if !self.peer(node).queue.is_empty() {
            self.queued_peers.insert(node);
        }
        self.tell_fabric(node);
    }

    fn rank_of(&self, fabric: Fabric) -> Option<u8> {
        let packets = self.packets.iter().map(|own| (own.kind.fabric(), own.rank));
        let rdma = self.rdma.iter().map(|rdma| (Fabric::Rdma, rdma.rank));
        let mut all = packets.chain(rdma).chain([(Fabric::Tcp, self.tcp_rank)]);
        all.find(|(own, _)| *own == fabric).map(|(_, rank)| rank)
    }
}
