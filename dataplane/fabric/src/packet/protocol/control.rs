//! Fills CONTROL frames with the pending messages of a path.

use super::frame::{Body, MESSAGE_MAX_BYTES, Message};
use super::pacer::Pacer;
use super::reader::Reader;
use super::sender::Sender;

/// Appends a message that is known to fit.
pub(super) fn push_message(body: &mut Body<'_>, message: &Message) {
    let fitted = body.push(message);
    debug_assert!(fitted, "{message:?} does not fit");
}

/// Appends as many pending messages as fit.
pub(super) fn push_pending_messages(
    body: &mut Body<'_>,
    now: u64,
    sender: &mut Sender,
    reader: &mut Reader,
    pacer: &mut Pacer,
    validated: bool,
) {
    let fits = |body: &Body<'_>| body.remaining() >= MESSAGE_MAX_BYTES;
    while fits(body)
        && let Some((slot, read, reason)) = sender.next_refuse()
    {
        push_message(body, &Message::Refuse { slot, read, reason });
    }
    while fits(body)
        && let Some((slot, read)) = sender.next_ready()
    {
        push_message(body, &Message::Ready { slot, read });
    }
    if !validated {
        return;
    }
    reader.write_ends(|slot, read| fits(body) && body.push(&Message::End { slot, read }));
    while fits(body)
        && let Some(request) = reader.next_request()
    {
        push_message(body, &Message::Read(request));
    }
    let mut budget = pacer.quantum();
    while fits(body)
        && let Some(credit) = reader.next_credit(now, &mut budget, pacer)
    {
        push_message(body, &Message::Credit(credit));
    }
}
