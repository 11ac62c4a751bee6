//! Signal arguments of `scancel --signal` and `sbatch --signal`.

use scheduler_core::LAST_SIGNAL;
use std::str::FromStr;

const NAMES: [(&str, i32); 15] = [
    ("HUP", libc::SIGHUP),
    ("INT", libc::SIGINT),
    ("QUIT", libc::SIGQUIT),
    ("ABRT", libc::SIGABRT),
    ("KILL", libc::SIGKILL),
    ("USR1", libc::SIGUSR1),
    ("USR2", libc::SIGUSR2),
    ("ALRM", libc::SIGALRM),
    ("TERM", libc::SIGTERM),
    ("CONT", libc::SIGCONT),
    ("STOP", libc::SIGSTOP),
    ("TSTP", libc::SIGTSTP),
    ("URG", libc::SIGURG),
    ("XCPU", libc::SIGXCPU),
    ("WINCH", libc::SIGWINCH),
];

/// The number of `USR1`, `SIGUSR1`, `usr1` and `10`.
pub(super) fn number(text: &str) -> Result<u32, String> {
    let upper = text.to_ascii_uppercase();
    let name = upper.strip_prefix("SIG").unwrap_or(&upper);
    let named = NAMES.iter().find(|(known, _)| *known == name).map(|(_, number)| number.cast_unsigned());
    let number = named.or_else(|| text.parse().ok()).filter(|number| (1..=LAST_SIGNAL).contains(number));
    number.ok_or_else(|| {
        format!("invalid signal {text:?}: use a name such as USR1, or a number from 1 to {LAST_SIGNAL}")
    })
}

/// `[B:]SIGNAL[@SECONDS]`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Warning {
    pub(super) signal: u32,
    pub(super) before_s: u16,
    pub(super) script: bool,
}

impl FromStr for Warning {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid =
            || "expected a form such as USR1@90 or B:USR1@90, with at most 65535 seconds".to_owned();
        let (letters, rest) = text.split_once(':').unwrap_or(("", text));
        // `R` concerns reservations, which Firefly does not have.
        if !letters.chars().all(|letter| "BbRr".contains(letter)) {
            return Err(invalid());
        }
        let (signal, seconds) = rest.split_once('@').unwrap_or((rest, "60"));
        let before_s = seconds.parse().map_err(|_| invalid())?;
        Ok(Self { signal: number(signal)?, before_s, script: letters.contains(['B', 'b']) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_read_as_in_slurm() {
        let read = |text: &str| text.parse::<Warning>().map(|w| (w.signal, w.before_s, w.script));
        assert_eq!(read("SIGUSR1@90"), Ok((10, 90, false)));
        assert_eq!(read("B:term"), Ok((15, 60, true)));
        assert_eq!(read("RB:12@0"), Ok((12, 0, true)));
        for invalid in
            ["", "0", "32", "SIG10", "USR3", "X:USR1", "USR1@", "USR1@65536", "USR1@-1", "B:B:USR1", "é:@"]
        {
            assert!(read(invalid).is_err(), "{invalid}");
        }
    }
}
