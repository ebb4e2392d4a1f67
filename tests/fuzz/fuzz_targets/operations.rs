//! Applies arbitrary operations to two correct endpoints and their network. Every read must complete once,
//! with the right bytes or an error, and every request must be released.
#![no_main]

use velo_fabric::packet::protocol::Timestamp;
use velo_fuzz::station::PATH;
use velo_fuzz::world::World;
use velo_fuzz::{Input, PROTECTIONS};
use velo_simulation::network::Reordering;

const MS: u64 = 1_000_000;

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| {
    let mut input = Input(bytes);
    let protection = PROTECTIONS[usize::from(input.byte()) % 3];
    let mut world = World::new(input.number(2), protection);
    // Each operation may take thousands of packets.
    for _ in 0..64 {
        if input.is_empty() {
            break;
        }
        operation(&mut world, &mut input);
    }
    end(&mut world);
});

fn operation(world: &mut World, input: &mut Input<'_>) {
    let selector = input.byte();
    let which = usize::from(selector >> 7);
    let now = world.now();
    match selector & 15 {
        0..=3 => {
            let offset = input.number(4);
            let len = input.number(3) as u32 % (1 << 18) + 1;
            world.stations[which].post(now, offset, len);
        }
        4 => world.stations[which].endpoint.cancel(Timestamp(now), PATH, input.byte().into()),
        5 | 6 => world.stations[which].respond(now, input.byte().into(), input.byte()),
        7 | 8 => {
            while !world.stations[which].requests.is_empty() {
                world.stations[which].respond(now, 0, 0);
            }
        }
        9 => world.readdress(which),
        10 => {
            let link = world.links[which][usize::from(selector >> 6 & 1)];
            let link = world.network.link_mut(link);
            let part = |byte: u8| f64::from(byte & 31) / 64.0;
            link.loss = part(input.byte());
            link.duplication = part(input.byte());
            link.corruption = part(input.byte()) / 4.0;
            link.reordering =
                Some(Reordering { probability: part(input.byte()), frames: input.byte().into() });
        }
        11 => {
            let link = world.links[which][usize::from(selector >> 6 & 1)];
            let link = world.network.link_mut(link);
            link.datagram_max_bytes =
                [1_232, 1_300, 1_472, 4_000, 8_972, 9_000][usize::from(input.byte()) % 6];
            link.delay_ns = input.number(2) * 100;
            link.rate_bytes_per_s = 1_000_000 << (input.byte() % 12);
        }
        12 => {
            let link = world.links[which][0];
            let until = now + input.number(1) * 16 * MS;
            world.network.link_mut(link).blackout = Some(Timestamp(now)..Timestamp(until));
        }
        13 if input.byte() & 15 == 0 => world.stations[which].endpoint.close(Timestamp(now), PATH),
        _ => {}
    }
    world.advance(input.number(1) * MS / 4);
}

/// Repairs the network and lets all reads complete. Then closes the paths and checks for leaks.
fn end(world: &mut World) {
    for link in world.links.as_flattened() {
        let link = world.network.link_mut(*link);
        (link.loss, link.duplication, link.corruption) = (0.0, 0.0, 0.0);
        (link.reordering, link.blackout) = (None, None);
        (link.datagram_max_bytes, link.delay_ns, link.rate_bytes_per_s) = (9_000, 100_000, 100_000_000);
    }
    for _ in 0..160 {
        world.advance(100 * MS);
        let now = world.now();
        for station in &mut world.stations {
            while !station.requests.is_empty() {
                station.respond(now, 0, 0);
            }
        }
        if world.stations.iter().all(|station| station.outstanding.is_empty()) {
            break;
        }
    }
    for station in &world.stations {
        // Reads on an unproven path may still be waiting.
        let proven = station.endpoint.path_info(PATH).is_some_and(|path| path.proven);
        assert!(!proven || station.outstanding.is_empty(), "a read neither ends nor stalls");
    }
    let now = Timestamp(world.now());
    for station in &mut world.stations {
        station.endpoint.close(now, PATH);
    }
    world.advance(10_000 * MS);
    for station in &world.stations {
        station.check_end();
    }
}
