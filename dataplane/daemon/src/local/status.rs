//! Collects the counters, gauges and sessions for a status request.

use std::collections::HashMap;
use std::sync::atomic::Ordering;

use velo_socket::{SessionStatus, Status};
use velo_store::Store;

use super::Context;
use crate::engine::PeerTraffic;

pub(super) fn status(context: &Context) -> Status {
    let mut report = context.engine.report();
    context.zone_traffic.lock().append_samples(&context.sessions, &mut report);
    let mut counters = report.counters;
    let mut gauges = report.gauges;
    let mut notes = report.notes;
    let store = store_status(&context.store);
    counters.extend(store.counters);
    gauges.extend(store.gauges);
    notes.extend(store.notes);
    let sessions = context.sessions.counters();
    let local = &context.counters;
    let extra_counters = [
        ("session_accepted_total", sessions.accepted.load(Ordering::Relaxed)),
        ("session_crowded_total", sessions.half_open_limited.load(Ordering::Relaxed)),
        ("session_refused_total", sessions.refused.load(Ordering::Relaxed)),
        ("session_begun_total", sessions.established.load(Ordering::Relaxed)),
        ("session_joins_limited_total", sessions.joins_limited.load(Ordering::Relaxed)),
        ("relay_bytes_total", sessions.relayed_bytes.load(Ordering::Relaxed)),
        ("local_connections_total", local.connections.load(Ordering::Relaxed)),
        ("local_denied_total", local.denied.load(Ordering::Relaxed)),
        ("local_requests_total", local.requests.load(Ordering::Relaxed)),
    ];
    counters.extend(extra_counters.map(|(name, value)| (name.to_owned(), value)));
    let active_sessions = context.sessions.status();
    gauges.push(("sessions".to_owned(), active_sessions.len() as u64));
    gauges.push(("relay_connections".to_owned(), sessions.circuits.load(Ordering::Relaxed)));
    let traffic: HashMap<_, _> = report.peers.into_iter().collect();
    let sessions = active_sessions.into_iter().map(|session| {
        let PeerTraffic { received_bytes, sent_bytes, bad_pieces, fabric, rtt_us, loss_ppm, .. } =
            traffic.get(&session.node).copied().unwrap_or_default();
        SessionStatus {
            node: session.node,
            address: session.address,
            up_ms: session.uptime.as_millis() as u64,
            fabric: if session.relayed { "relay".to_owned() } else { fabric.to_string() },
            rtt_us,
            loss_ppm,
            received_bytes,
            sent_bytes,
            bad_pieces,
        }
    });
    Status {
        counters,
        gauges,
        sessions: sessions.collect(),
        workers: report.workers,
        notes,
        quarantined: report.quarantined,
    }
}

/// Returns the counters, gauges and notes of the store.
pub(super) fn store_status(store: &Store) -> Status {
    let totals = store.counters();
    let counters = [
        ("store_ingested_bytes_total", totals.ingested_bytes),
        ("store_received_pieces_total", totals.received_pieces),
        ("store_duplicate_pieces_total", totals.duplicate_pieces),
        ("store_committed_total", totals.committed),
        ("store_evicted_total", totals.evicted),
        ("store_evicted_bytes_total", totals.evicted_bytes),
        ("store_quarantined_total", totals.quarantined),
        ("store_lost_total", totals.lost),
        ("store_full_total", totals.full),
        ("store_rechecked_bytes_total", totals.rechecked_bytes),
        ("store_scrub_bytes_total", totals.scrub_bytes),
        ("store_reused_bytes_total", totals.reused_bytes),
        ("store_shared_bytes_total", totals.shared_bytes),
        ("store_copied_bytes_total", totals.copied_bytes),
        ("store_write_lock_microseconds_total", totals.write_lock_us),
        ("store_change_lock_microseconds_total", totals.change_lock_us),
        ("store_scrub_damaged_total", totals.scrub_damaged),
        ("store_scrub_passes_total", totals.scrub_passes),
    ];
    let counters = counters.map(|(name, value)| (name.to_owned(), value)).into();
    let mut gauges = Vec::new();
    let mut notes = Vec::new();
    match store.usage() {
        Ok(usage) => gauges.extend(
            [
                ("store_capacity_bytes", usage.capacity_bytes.unwrap_or(0)),
                ("store_used_bytes", usage.used_bytes),
                ("store_pinned_bytes", usage.pinned_bytes),
                ("store_staged_bytes", usage.staged_bytes),
                ("store_disk_free_bytes", usage.disk_free_bytes),
                ("store_blobs", usage.blobs),
                ("store_in_place", usage.in_place),
                ("store_packs", usage.packs),
                ("store_packed", usage.packed),
                ("store_partial", usage.partial),
                ("store_unavailable", usage.unavailable),
                ("store_scrub_completed_timestamp_seconds", usage.scrub_completed_s),
                ("store_incomplete_pins", usage.incomplete_pins),
            ]
            .map(|(name, value)| (name.to_owned(), value)),
        ),
        Err(failure) => notes.push(failure.to_string()),
    }
    let memory = store.memory_usage();
    gauges.extend(
        [
            ("store_memory_capacity_bytes", memory.capacity_bytes),
            ("store_memory_used_bytes", memory.used_bytes),
            ("store_memory_unwritten_bytes", memory.unwritten_bytes),
        ]
        .map(|(name, value)| (name.to_owned(), value)),
    );
    notes.extend(memory.problem.map(|problem| format!("{}{problem}", Status::MEMORY_NOTE)));
    let disks = store.disks();
    let has_multiple_disks = disks.len() > 1;
    for (number, disk) in (1..).zip(disks) {
        let failed = u64::from(disk.failure.is_some());
        for (name, value) in
            [("used_bytes", disk.used_bytes), ("free_bytes", disk.free_bytes), ("failed", failed)]
        {
            gauges.push((format!("store_dir_{name}{{disk=\"{number}\"}}"), value));
        }
        let name = format!("disk {number} ({})", disk.dir.display());
        notes.extend(disk.failure.map(|reason| format!("{name} is out of use: {reason}")));
        let refusal = disk.refusal.filter(|_| has_multiple_disks);
        notes.extend(
            refusal
                .map(|reason| format!("{name} has refused a write, so other disks are preferred: {reason}")),
        );
    }
    Status { counters, gauges, notes, ..Status::default() }
}
