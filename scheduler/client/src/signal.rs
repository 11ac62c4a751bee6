//! Signals in options.

use scheduler_core::{LAST_SIGNAL, signal_name};

/// The number of `USR1`, `SIGUSR1`, `usr1` and `10`.
pub fn signal_number(text: &str) -> Result<u32, String> {
    let upper = text.to_ascii_uppercase();
    let name = format!("SIG{}", upper.strip_prefix("SIG").unwrap_or(&upper));
    let named = (1..=LAST_SIGNAL).find(|number| signal_name(number.cast_signed()) == name);
    let number = named.or_else(|| text.parse().ok()).filter(|number| (1..=LAST_SIGNAL).contains(number));
    number.ok_or_else(|| {
        format!("invalid signal {text:?}: use a name such as USR1, or a number from 1 to {LAST_SIGNAL}")
    })
}

/// The value of `--preempt-signal`. `none` is 0.
pub fn preempt_signal(text: &str) -> Result<u32, String> {
    if text.eq_ignore_ascii_case("none") || text == "0" { Ok(0) } else { signal_number(text) }
}
