//! What systemd hears of velod, where it has started it: that it is ready, that it lives, that it stops.

use sd_notify::NotifyState;

use crate::engine::EngineHandle;

/// Says it; nobody listens where something else started velod.
pub(crate) fn say(state: NotifyState<'_>) {
    let _ = sd_notify::notify(&[state]);
}

/// Feeds the watchdog for as long as the engine takes its turns: one that stands still is started again. Never ends.
pub(crate) async fn feed_watchdog(engine: &EngineHandle) {
    let Some(timeout) = sd_notify::watchdog_enabled() else { return std::future::pending().await };
    let mut seen = None;
    loop {
        let ticks = engine.ticks();
        if seen == Some(ticks) {
            tracing::error!("the engine has stalled");
        } else {
            say(NotifyState::Watchdog);
        }
        seen = Some(ticks);
        tokio::time::sleep(timeout / 3).await;
    }
}
