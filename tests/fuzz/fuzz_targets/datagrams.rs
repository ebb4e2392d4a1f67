//! Datagrams at a queue pair of the libfabric plugin: each position is delivered once, and in order.
#![no_main]

// The plugin is a shared library, which cannot be a dependency.
#[allow(dead_code)]
#[path = "../../../dataplane/fabric-libfabric/src/pair.rs"]
mod pair;

use libfuzzer_sys::fuzz_target;
use pair::{DATAGRAM_BYTES, Datagram, Pair, PairId};
use velo_fabric::rdma::table::ReceiveRequest;

fuzz_target!(|datagrams: Vec<&[u8]>| {
    let mut pair = Pair::new(PairId { number: 0, sequence: 0 });
    let mut position = 0u32;
    for datagram in datagrams.into_iter().filter_map(Datagram::decode) {
        pair.handle_datagram(datagram);
        pair.receives.push_back(ReceiveRequest { id: 0, address: std::ptr::null_mut(), len: 0, lkey: 0 });
        while let Some((delivered, _)) = pair.next_delivery() {
            let mut bytes = [0; DATAGRAM_BYTES];
            delivered.encode(&mut bytes);
            assert_eq!(bytes[8..12], position.to_le_bytes());
            position += 1;
        }
    }
});
