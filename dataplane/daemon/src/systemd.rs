//! Notifications to systemd: readiness, watchdog and shutdown.

use sd_notify::NotifyState;

use crate::engine::EngineHandle;

/// Does nothing if velod was not started by systemd.
pub(crate) fn notify(state: NotifyState<'_>) {
    let _ = sd_notify::notify(&[state]);
}

/// Pings the watchdog while the engine's loop is running, so that systemd restarts a stuck engine. Never
/// returns.
pub(crate) async fn run_watchdog(engine: &EngineHandle) {
    let Some(timeout) = sd_notify::watchdog_enabled() else { return std::future::pending().await };
    let mut last_ticks = None;
    loop {
        let ticks = engine.ticks();
        if last_ticks == Some(ticks) {
            tracing::error!("the engine has stalled");
        } else {
            notify(NotifyState::Watchdog);
        }
        last_ticks = Some(ticks);
        tokio::time::sleep(timeout / 3).await;
    }
}
