//! Runs a transfer to its end.

use velo_fabric::packet::limits;

use super::outcome::Outcome;
use super::settings::Transfer;
use super::world::World;

impl Transfer {
    /// Runs the transfer.
    pub fn run(&self) -> Outcome {
        let mut world = World::new(self.seed, self.datagram_max_bytes);
        let down = world.network.add_link(self.down.clone());
        let up = world.network.add_link(self.up.clone());
        // Link rates count only datagram bytes, whereas the line rate includes network headers.
        let datagram = self.datagram_max_bytes as u64;
        let header_bytes = limits::WIRE_OVERHEAD_BYTES - limits::DATA_OVERHEAD_BYTES as u64;
        let line_rate = self.down.rate_bytes_per_s / datagram * (datagram + header_bytes);
        let receiver = world.add_station(up, down, self, self.paced.then_some(line_rate));
        for _ in 0..self.senders {
            let uplink = self.sender.clone();
            let downlink = self.sender.clone();
            let uplink = world.network.add_link(uplink);
            let downlink = world.network.add_link(downlink);
            let sender = world.add_station(uplink, downlink, self, None);
            world.connect(receiver, sender, self);
            world.fetch(receiver, sender, self.bytes, self.reads);
        }
        world.run(self.timeout);
        world.outcome(receiver, down)
    }
}
