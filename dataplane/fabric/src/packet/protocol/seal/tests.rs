//! Tests that need private access, mostly to set high packet numbers.

use super::*;
use crate::packet::limits::{FORGERIES_MAX, REPLAY_WINDOW_PACKETS};
use crate::packet::protocol::frame::{Message, Reject};

const CIPHERS: [Cipher; 2] = [Cipher::Aes128Gcm, Cipher::ChaCha20Poly1305];

fn pair(protection: Protection) -> (Sealer, Opener) {
    let secret = PathSecret([7; 32]);
    let name = PathName { fabric: "test", dialler: 1, accepter: 2 };
    let dialler = PathKeys::derive(&secret, &name, Role::Dialler, protection);
    (dialler.sealer, PathKeys::derive(&secret, &name, Role::Accepter, protection).opener)
}

fn frame(sealer: &mut Sealer) -> Vec<u8> {
    let mut buffer = vec![0; 100];
    let len = sealer.control(&mut buffer, |body| assert!(body.push(&Message::Ping { stamp: 5 }))).unwrap();
    buffer.truncate(len);
    buffer
}

/// Packets from before and after an update open in any order within the replay window.
#[test]
fn reordered_packets_open_across_a_key_update() {
    for cipher in CIPHERS {
        let (mut sealer, mut opener) = pair(Protection::Sealed(cipher));
        for generation in 1..=3 {
            sealer.number = generation * KEY_UPDATE_PACKETS - 3;
            let mut frames: Vec<_> = (0..6).map(|_| frame(&mut sealer)).collect();
            let phases: Vec<_> = frames.iter().map(|frame| Header::parse(frame).unwrap().phase).collect();
            let before = generation % 2 == 0;
            assert_eq!(phases, [before, before, !before, !before, !before, !before]);
            for i in [0, 3, 1, 5, 4, 2] {
                let number = opener.open(&mut frames[i]).unwrap().number;
                assert_eq!(number, generation * KEY_UPDATE_PACKETS - 2 + i as u64);
            }
        }
    }
}

/// The key phase must match the packet number.
#[test]
fn rejects_a_mismatched_key_phase() {
    let (mut sealer, mut opener) = pair(Protection::Sealed(Cipher::Aes128Gcm));
    let mut packet = frame(&mut sealer);
    packet[1] ^= 1;
    assert_eq!(opener.open(&mut packet).unwrap_err(), Reject::Flags.into());
}

/// Only the generations next to the current one are kept. Others are rejected without deriving a key.
#[test]
fn rejects_non_adjacent_key_generations() {
    let (mut sealer, mut opener) = pair(Protection::Sealed(Cipher::ChaCha20Poly1305));
    let mut first = frame(&mut sealer);
    for generation in 1..=2 {
        sealer.number = generation * KEY_UPDATE_PACKETS - 1;
        let mut packet = frame(&mut sealer);
        if generation == 2 {
            let mut future_packet = packet.clone();
            let mut fresh = pair(Protection::Sealed(Cipher::ChaCha20Poly1305)).1;
            assert_eq!(fresh.open(&mut future_packet).unwrap_err(), Reject::Number.into());
        }
        assert_eq!(opener.open(&mut packet).unwrap().number, generation * KEY_UPDATE_PACKETS);
    }
    assert_eq!(opener.open(&mut first).unwrap_err(), Reject::Number.into());
}

/// A frame behind the replay window is rejected even with a valid tag.
#[test]
fn a_packet_behind_the_window_is_refused() {
    for protection in [Protection::Sealed(Cipher::Aes128Gcm), Protection::Trusted] {
        let (mut sealer, mut opener) = pair(protection);
        let [mut old, mut in_window] = [frame(&mut sealer), frame(&mut sealer)];
        sealer.number = REPLAY_WINDOW_PACKETS;
        opener.open(&mut frame(&mut sealer)).unwrap();
        assert_eq!(opener.open(&mut old).unwrap_err(), Reject::Replayed.into());
        let opened = opener.open(&mut in_window).unwrap();
        assert!(!opened.newest);
        assert_eq!((opened.number, opener.newest()), (2, REPLAY_WINDOW_PACKETS + 1));
    }
}

/// Only an authentic frame triggers a key update.
#[test]
fn a_forgery_updates_no_key() {
    let (mut sealer, mut opener) = pair(Protection::Sealed(Cipher::Aes128Gcm));
    let mut authentic = frame(&mut sealer);
    for _ in 0..3 {
        sealer.number = KEY_UPDATE_PACKETS - 1;
        let mut forged = frame(&mut sealer);
        *forged.last_mut().unwrap() ^= 1;
        assert_eq!(opener.open(&mut forged).unwrap_err(), Reject::Forged.into());
    }
    assert_eq!(opener.newest(), 0);
    assert_eq!(opener.open(&mut authentic).unwrap().number, 1);
}

#[test]
fn all_frames_are_rejected_beyond_the_integrity_limit() {
    for protection in [Protection::Sealed(Cipher::ChaCha20Poly1305), Protection::Trusted] {
        let (mut sealer, mut opener) = pair(protection);
        opener.set_forgeries(FORGERIES_MAX - 1);
        opener.open(&mut frame(&mut sealer)).unwrap();
        let mut forged = frame(&mut sealer);
        forged[20] ^= 1;
        assert_eq!(opener.open(&mut forged).unwrap_err(), Reject::Forged.into());
        assert_eq!(opener.open(&mut frame(&mut sealer)).unwrap_err(), Reject::Forged.into());
    }
}

#[test]
fn packet_numbers_do_not_wrap() {
    for protection in [Protection::Sealed(Cipher::Aes128Gcm), Protection::Trusted] {
        let (mut sealer, _) = pair(protection);
        sealer.number = u64::MAX;
        let mut buffer = [0; 100];
        assert_eq!(sealer.probe(&mut buffer, 1, 60), None);
        assert_eq!(sealer.number(), u64::MAX);
    }
}

/// A missing checksum is only accepted if that is allowed. A checksum that is present is always verified.
#[test]
fn an_omitted_checksum_is_accepted_only_if_allowed() {
    let data = Data { slot: 1, segment: 2, read: 3, len: 4_000, credit: 5, echo: 6, held: 7 };
    let payload = [9; 2_000];
    for (allowed, with_checksum, damaged) in
        [(false, true, false), (true, true, true), (true, false, false), (false, false, false)]
    {
        let (mut sealer, mut opener) = pair(Protection::Trusted);
        if allowed {
            opener.allow_omitted_checksum();
        }
        let mut frame = vec![0; DATA_OVERHEAD_BYTES];
        assert_eq!(
            sealer.write_data_header(&mut frame, &data, &payload, with_checksum),
            Some(frame.len() + payload.len())
        );
        // First with the payload in the datagram, then with the payload at its destination.
        let mut datagram = [&frame[..], &payload[..]].concat();
        datagram[DATA_OVERHEAD_BYTES] ^= u8::from(damaged);
        let mut destination = datagram[DATA_OVERHEAD_BYTES..].to_vec();
        let should_accept = !damaged && (with_checksum || allowed);
        let Frame::Data(_, arrived) = opener.open(&mut datagram).unwrap().frame else {
            panic!("expected a DATA frame")
        };
        assert_eq!(
            arrived.copy_to(&mut [0; 2_000]).is_ok(),
            should_accept,
            "{allowed} {with_checksum} {damaged}"
        );
        sealer.write_data_header(&mut frame, &data, &payload, with_checksum).unwrap();
        let opened = opener.open_scattered(&mut frame, destination.len(), |_, _| None).unwrap();
        assert_eq!(opened.auth_strength, AuthStrength::Token);
        let Frame::Data(_, arrived) = opened.frame else { panic!("expected a DATA frame") };
        assert_eq!((arrived.len(), arrived.copy_to(&mut destination).is_ok()), (2_000, should_accept));
    }
}

/// Only plain DATA frames support scatter receive.
#[test]
fn only_plain_data_frames_can_be_scattered() {
    for protection in [Protection::Trusted, Protection::Sealed(Cipher::Aes128Gcm)] {
        let (mut sealer, mut opener) = pair(protection);
        assert_eq!(
            opener.open_scattered(&mut frame(&mut sealer), 5, |_, _| None).unwrap_err(),
            Reject::Length.into()
        );
    }
}

#[test]
fn a_payload_is_decrypted_at_its_destination_only_if_it_is_authentic() {
    let data = Data { slot: 300, segment: 0, read: 1, len: 2_000, credit: 1, echo: 0, held: 0 };
    for cipher in CIPHERS {
        let (mut sealer, mut opener) = pair(Protection::Sealed(cipher));
        let mut frame = [0; 2_000 + DATA_OVERHEAD_BYTES];
        let mut destination = [0; 2_000];
        sealer.data(&mut frame, &data, &[9; 2_000]).unwrap();
        for at in [DATA_HEADER_BYTES - 1, DATA_HEADER_BYTES, frame.len() - 1] {
            let mut damaged = frame;
            damaged[at] ^= 1;
            let opened = opener.open_scattered(&mut damaged, 0, |_, _| Some(&mut destination[..]));
            assert_eq!(opened.unwrap_err(), Reject::Forged.into());
        }
        let opened = opener.open_scattered(&mut frame, 0, |_, len| Some(&mut destination[..len])).unwrap();
        assert!(
            matches!(opened.frame, Frame::Data(fields, payload) if fields == data && payload.len() == 2_000)
        );
        assert_eq!(destination, [9; 2_000]);
    }
}
