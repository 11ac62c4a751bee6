//! The wait of a machine's servers, at its shutdown, for jobs that are saving on other machines.

use firefly_context::Context;
use firefly_doctor::Silence;
use firefly_doctor::stop::{self, Activity, Order};
use std::time::{Duration, Instant};

/// How much later another machine's shutdown may begin. A loop of `ssh HOST poweroff` reaches them one by one.
const MAX_SHUTDOWN_SKEW: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Whether to ask a machine again. One that is done is never asked again, so a busy cluster cannot prolong the wait.
fn is_awaited(reply: &Result<Activity, Silence>, was_saving: bool, elapsed: Duration) -> bool {
    match reply {
        Ok(Activity::Saving) => true,
        // A machine that writes a large checkpoint may be slow to answer.
        Err(Silence::Stalled) if was_saving => true,
        Ok(Activity::Running) | Err(Silence::Stalled) => elapsed < MAX_SHUTDOWN_SKEW,
        Ok(Activity::Idle) | Err(_) => false,
    }
}

/// Returns when no machine is saving. The caller limits the time.
pub(crate) async fn await_saves(context: &Context) {
    let started = Instant::now();
    let machines = crate::health::facts(context).await.machines();
    let waits = machines.iter().map(async |machine| {
        let mut was_saving = false;
        loop {
            let reply =
                stop::send(&context.secret, &machine.host, Order::Query).await.map(|reply| reply.activity);
            if !is_awaited(&reply, was_saving, started.elapsed()) {
                return;
            }
            if reply == Ok(Activity::Saving) && !std::mem::replace(&mut was_saving, true) {
                tracing::info!("the servers wait for jobs and mounts on {} to save", machine.label());
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    });
    futures::future::join_all(waits).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_saving_machine_delays_a_shutdown_for_long() {
        for (reply, was_saving, expected) in [
            (Ok(Activity::Saving), false, [true, true]),
            (Err(Silence::Stalled), true, [true, true]),
            (Err(Silence::Stalled), false, [true, false]),
            (Ok(Activity::Running), true, [true, false]),
            (Ok(Activity::Idle), true, [false, false]),
            (Err(Silence::Refused), true, [false, false]),
        ] {
            let awaited =
                [Duration::ZERO, MAX_SHUTDOWN_SKEW].map(|elapsed| is_awaited(&reply, was_saving, elapsed));
            assert_eq!(awaited, expected, "{reply:?}");
        }
    }
}
