//! Limits the members that a node accepts from gossip. By itself, foca would store every identity that it
//! receives.
//!
//! Anyone with the gossip key can invent members. So identities without a signed record share a small quota,
//! and nodes that have sent a datagram themselves have a separate one. Invented identities cannot displace
//! real members, and memory stays bounded.

use std::collections::HashSet;
use std::sync::Arc;

use bytes::{Buf, BufMut};
use foca::{Codec, Header, Incarnation, Member, Message, PostcardCodec, State};
use parking_lot::Mutex;
use velo_object::NodeId;

use super::MAX_MEMBERS;
use super::peer::Peer;

/// Maximum number of members without a record. It applies separately to direct senders and to all others.
pub(super) const MAX_UNVERIFIED: usize = 1024;

/// The members that foca may store.
pub(super) struct Admission {
    me: Peer,
    /// The authenticated sender of the current datagram.
    sender: NodeId,
    /// Whether the current datagram answers one of this node.
    is_reply: bool,
    admitted: HashSet<NodeId>,
    /// The nodes with a signed record, whether or not foca knows them.
    verified: HashSet<NodeId>,
    /// The nodes without a record that have sent a datagram themselves.
    direct: HashSet<NodeId>,
    /// Number of other known nodes without a record.
    indirect: usize,
    refused: u64,
}

impl Admission {
    pub fn new(me: Peer) -> Self {
        let sender = me.node;
        Self {
            me,
            sender,
            is_reply: false,
            admitted: HashSet::new(),
            verified: HashSet::new(),
            direct: HashSet::new(),
            indirect: 0,
            refused: 0,
        }
    }

    /// Sets the authenticated sender of the next datagram.
    pub fn set_sender(&mut self, sender: NodeId) {
        (self.sender, self.is_reply) = (sender, false);
    }

    /// Returns whether the last datagram shows that its sender also receives from this node.
    pub fn is_reply(&self) -> bool {
        self.is_reply
    }

    /// Updates this node's gossip identity.
    pub fn set_identity(&mut self, me: Peer) {
        self.me = me;
    }

    /// Notes that the record of `node` has arrived.
    pub fn mark_verified(&mut self, node: NodeId) {
        if self.verified.len() >= MAX_MEMBERS || !self.verified.insert(node) {
            return;
        }
        if !self.direct.remove(&node) && self.admitted.contains(&node) {
            self.indirect -= 1;
        }
    }

    /// Removes the record of a former member.
    pub fn remove(&mut self, node: &NodeId) {
        if self.verified.remove(node) && self.admitted.contains(node) {
            self.indirect += 1;
        }
    }

    /// Resets the known members to those that foca still stores.
    pub fn recount(&mut self, members: impl Iterator<Item = NodeId>) {
        self.admitted = members.collect();
        self.direct.retain(|node| self.admitted.contains(node));
        let verified = &self.verified;
        let direct = &self.direct;
        self.indirect =
            self.admitted.iter().filter(|node| !verified.contains(node) && !direct.contains(node)).count();
    }

    pub fn unverified_count(&self) -> usize {
        self.indirect + self.direct.len()
    }

    pub fn refused(&self) -> u64 {
        self.refused
    }

    /// Admits a member that a datagram mentions, if its quota allows.
    fn admit(&mut self, node: NodeId) -> bool {
        if node == self.me.node || self.admitted.contains(&node) {
            return true;
        }
        let verified = self.verified.contains(&node);
        if self.admitted.len() >= MAX_MEMBERS || !verified && self.indirect >= MAX_UNVERIFIED {
            self.refused += 1;
            return false;
        }
        self.admitted.insert(node);
        self.indirect += usize::from(!verified);
        true
    }

    /// Admits the sender of a datagram, if a quota allows.
    fn admit_sender(&mut self, node: NodeId) -> bool {
        let verified = self.verified.contains(&node);
        if verified || self.direct.contains(&node) {
            return self.admit(node);
        }
        let known = self.admitted.contains(&node);
        if self.direct.len() >= MAX_UNVERIFIED || !known && self.admitted.len() >= MAX_MEMBERS {
            return self.admit(node);
        }
        self.indirect -= usize::from(known);
        self.admitted.insert(node);
        self.direct.insert(node);
        true
    }
}

/// The reason for dropping a datagram.
#[derive(Debug, thiserror::Error)]
pub(super) enum DecodeError {
    #[error(transparent)]
    Format(#[from] <PostcardCodec as Codec<Peer>>::Error),
    #[error("claimed sender {} differs from the authenticated sender", .0.short())]
    Sender(NodeId),
    #[error("member limit reached: cannot admit {}", .0.short())]
    Full(NodeId),
}

/// foca's codec, restricted to admitted members.
pub(super) struct AdmissionCodec {
    codec: PostcardCodec,
    admission: Arc<Mutex<Admission>>,
}

impl AdmissionCodec {
    pub fn new(admission: Arc<Mutex<Admission>>) -> Self {
        Self { codec: PostcardCodec, admission }
    }
}

impl Codec<Peer> for AdmissionCodec {
    type Error = DecodeError;

    fn encode_header(&mut self, header: &Header<Peer>, buf: impl BufMut) -> Result<(), DecodeError> {
        Ok(self.codec.encode_header(header, buf)?)
    }

    fn decode_header(&mut self, buf: impl Buf) -> Result<Header<Peer>, DecodeError> {
        let header: Header<Peer> = self.codec.decode_header(buf)?;
        let mut admission = self.admission.lock();
        let node = header.src.node;
        if node != admission.sender {
            return Err(DecodeError::Sender(node));
        }
        if !admission.admit_sender(node) {
            return Err(DecodeError::Full(node));
        }
        admission.is_reply = matches!(header.message, Message::Ack(_) | Message::Feed);
        Ok(header)
    }

    fn encode_member(&mut self, member: &Member<Peer>, buf: impl BufMut) -> Result<(), DecodeError> {
        Ok(self.codec.encode_member(member, buf)?)
    }

    fn decode_member(&mut self, buf: impl Buf) -> Result<Member<Peer>, DecodeError> {
        let member: Member<Peer> = self.codec.decode_member(buf)?;
        let mut admission = self.admission.lock();
        if admission.admit(member.id().node) {
            return Ok(member);
        }
        // Replace the refused member with a no-op update, which says that this node is alive.
        Ok(Member::new(admission.me.clone(), Incarnation::default(), State::Alive))
    }
}
