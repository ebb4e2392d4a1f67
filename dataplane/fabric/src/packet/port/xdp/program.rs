//! The XDP program. It gives UDP packets for one address and port to the socket of the queue on which they
//! arrived, and all others to the kernel. It is written as raw instructions, so that neither building nor
//! running Velo needs a BPF compiler or library.

use std::net::{IpAddr, SocketAddr};

/// One instruction: `struct bpf_insn`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(C)]
pub(super) struct Instruction {
    code: u8,
    /// Destination in the low half, source in the high half.
    registers: u8,
    offset: i16,
    immediate: i32,
}

/// `XDP_PASS` of `enum xdp_action`.
pub(super) const PASS: i32 = 2;

const LOAD_BYTE: u8 = 0x71;
const LOAD_HALF: u8 = 0x69;
const LOAD_WORD: u8 = 0x61;
const LOAD_IMMEDIATE_64: u8 = 0x18;
const MOVE: u8 = 0xbf;
const MOVE_IMMEDIATE: u8 = 0xb7;
const ADD_IMMEDIATE: u8 = 0x07;
const AND_IMMEDIATE: u8 = 0x57;
const JUMP_GREATER: u8 = 0x2d;
/// A 32-bit comparison, which avoids sign extension of the immediate.
const JUMP_NOT_EQUAL_32: u8 = 0x56;
const CALL: u8 = 0x85;
const EXIT: u8 = 0x95;
/// In the source register of [`LOAD_IMMEDIATE_64`]: the immediate is the descriptor of a map.
const IS_MAP: u8 = 1;
const REDIRECT_MAP: i32 = 51;

/// Offsets in `struct xdp_md`.
const CONTEXT_DATA: i16 = 0;
const CONTEXT_END: i16 = 4;
const CONTEXT_QUEUE: i16 = 16;

const ETHERNET_BYTES: i16 = 14;
const ETHERNET_TYPE: i16 = 12;
const VLAN_BYTES: i16 = 4;
const UDP_BYTES: i16 = 8;
const UDP_DESTINATION: i16 = 2;

/// The action for a matching frame.
#[derive(Debug, Clone, Copy)]
pub(super) enum Verdict {
    /// Redirect to the queue's socket in the map with this descriptor. Without a socket, pass to the kernel.
    ToSocket { map: i32 },
    /// Return this value.
    #[cfg(test)]
    Return(i32),
}

/// An assembler for the program. Register 6 holds the context, 2 and 3 the start and end of the frame, and 5
/// the last loaded value.
struct Assembler {
    instructions: Vec<Instruction>,
    /// Indices of the jumps to patch with the offset of the final `XDP_PASS`.
    pass_jumps: Vec<usize>,
}

impl Assembler {
    fn emit(&mut self, code: u8, destination: u8, source: u8, offset: i16, immediate: i32) {
        self.instructions.push(Instruction { code, registers: source << 4 | destination, offset, immediate });
    }

    fn pass_if(&mut self, code: u8, destination: u8, source: u8, immediate: i32) {
        self.pass_jumps.push(self.instructions.len());
        self.emit(code, destination, source, 0, immediate);
    }

    /// Passes the frame unless the byte at `offset`, masked, is `expected`.
    fn match_byte(&mut self, offset: i16, mask: u8, expected: u8) {
        self.emit(LOAD_BYTE, 5, 2, offset, 0);
        if mask != 0xff {
            self.emit(AND_IMMEDIATE, 5, 0, 0, i32::from(mask));
        }
        self.pass_if(JUMP_NOT_EQUAL_32, 5, 0, i32::from(expected));
    }

    /// Passes the frame unless the big-endian 16-bit field at `offset`, masked, is `expected`.
    fn match_half(&mut self, offset: i16, mask: u16, expected: u16) {
        self.emit(LOAD_HALF, 5, 2, offset, 0);
        if mask != 0xffff {
            self.emit(AND_IMMEDIATE, 5, 0, 0, i32::from(mask.to_be()));
        }
        self.pass_if(JUMP_NOT_EQUAL_32, 5, 0, i32::from(expected.to_be()));
    }

    fn match_bytes(&mut self, offset: i16, expected: &[u8]) {
        for (i, word) in expected.as_chunks::<4>().0.iter().enumerate() {
            self.emit(LOAD_WORD, 5, 2, offset + 4 * i as i16, 0);
            self.pass_if(JUMP_NOT_EQUAL_32, 5, 0, i32::from_ne_bytes(*word));
        }
    }
}

/// Returns the program that matches datagrams to `local`, with the tag `vlan` if given.
pub(super) fn steering_program(local: SocketAddr, vlan: Option<u16>, verdict: Verdict) -> Vec<Instruction> {
    let l2_len = ETHERNET_BYTES + if vlan.is_some() { VLAN_BYTES } else { 0 };
    let (kind, l3_len) = if local.is_ipv4() { (0x0800, 20) } else { (0x86dd, 40) };
    let udp = l2_len + l3_len;
    let mut program = Assembler { instructions: Vec::new(), pass_jumps: Vec::new() };
    program.emit(MOVE, 6, 1, 0, 0);
    program.emit(LOAD_WORD, 2, 1, CONTEXT_DATA, 0);
    program.emit(LOAD_WORD, 3, 1, CONTEXT_END, 0);
    program.emit(MOVE, 4, 2, 0, 0);
    program.emit(ADD_IMMEDIATE, 4, 0, 0, i32::from(udp + UDP_BYTES));
    program.pass_if(JUMP_GREATER, 4, 3, 0);
    if let Some(id) = vlan {
        program.match_half(ETHERNET_TYPE, 0xffff, 0x8100);
        program.match_half(ETHERNET_BYTES, 0x0fff, id);
    }
    program.match_half(l2_len - 2, 0xffff, kind);
    match local.ip() {
        IpAddr::V4(address) => {
            // Packets with options, fragments and other protocols go to the kernel.
            program.match_byte(l2_len, 0xff, 0x45);
            program.match_half(l2_len + 6, 0x3fff, 0);
            program.match_byte(l2_len + 9, 0xff, 17);
            program.match_bytes(l2_len + 16, &address.octets());
        }
        IpAddr::V6(address) => {
            // Packets with extension headers go to the kernel.
            program.match_byte(l2_len, 0xf0, 0x60);
            program.match_byte(l2_len + 6, 0xff, 17);
            program.match_bytes(l2_len + 24, &address.octets());
        }
    }
    program.match_half(udp + UDP_DESTINATION, 0xffff, local.port());
    match verdict {
        Verdict::ToSocket { map } => {
            program.emit(LOAD_WORD, 2, 6, CONTEXT_QUEUE, 0);
            program.emit(LOAD_IMMEDIATE_64, 1, IS_MAP, 0, map);
            program.emit(0, 0, 0, 0, 0);
            program.emit(MOVE_IMMEDIATE, 3, 0, 0, PASS);
            program.emit(CALL, 0, 0, 0, REDIRECT_MAP);
        }
        #[cfg(test)]
        Verdict::Return(action) => program.emit(MOVE_IMMEDIATE, 0, 0, 0, action),
    }
    program.emit(EXIT, 0, 0, 0, 0);
    let end = program.instructions.len();
    program.emit(MOVE_IMMEDIATE, 0, 0, 0, PASS);
    program.emit(EXIT, 0, 0, 0, 0);
    for jump in program.pass_jumps {
        program.instructions[jump].offset = (end - jump - 1) as i16;
    }
    program.instructions
}
