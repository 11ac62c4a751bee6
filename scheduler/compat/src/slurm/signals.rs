//! Signal arguments of `scancel --signal` and `sbatch --signal`.

pub(super) use scheduler_client::signal_number as number;
use std::str::FromStr;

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
