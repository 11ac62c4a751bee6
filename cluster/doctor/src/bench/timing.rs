//! The timing loop of all tests that make blocking calls.

use super::statistics::quantile;
use anyhow::Result;
use serde::Serialize;
use std::sync::RwLock;
use std::time::Instant;

/// The result of a timing loop.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct Sample {
    pub bytes_per_second: f64,
    /// The number of steps, whose latencies follow.
    pub accesses: usize,
    pub median_ms: f64,
    pub p99_ms: f64,
    #[serde(skip)]
    pub seconds: f64,
}

impl Sample {
    pub fn accesses_per_second(&self) -> f64 {
        self.accesses as f64 / self.seconds
    }
}

/// Calls `step` on `threads` threads, which start together. Thread `t` takes the step numbers `t`, `t + threads` and so on,
/// and has its own buffer of `buffer_bytes`.
///
/// A step returns the bytes that it has transferred, or `None` to end its thread. That last call counts only towards
/// the total time.
pub(super) fn repeat(
    threads: usize,
    buffer_bytes: usize,
    step: impl Fn(u64, &mut Vec<u8>) -> Result<Option<usize>> + Sync,
) -> Result<Sample> {
    // Unlike a barrier, a lock also releases the threads if a further one cannot be started.
    let start = RwLock::new(());
    let work = &|thread: usize| {
        let (mut buffer, mut bytes, mut latencies) = (vec![7; buffer_bytes], 0, Vec::new());
        drop(start.read());
        let mut previous = Instant::now();
        while let Some(length) = step((thread + latencies.len() * threads) as u64, &mut buffer)? {
            let started = std::mem::replace(&mut previous, Instant::now());
            latencies.push((previous - started).as_secs_f64() * 1e3);
            bytes += length;
        }
        anyhow::Ok((bytes, latencies))
    };
    let (results, elapsed) = std::thread::scope(|scope| {
        let hold = start.write();
        let running: Vec<_> = (0..threads).map(|thread| scope.spawn(move || work(thread))).collect();
        let started = Instant::now();
        drop(hold);
        let results = running.into_iter().map(|thread| thread.join().expect("no step panics"));
        (results.collect::<Result<Vec<_>>>(), started.elapsed())
    });
    let (bytes, latencies): (Vec<usize>, Vec<Vec<f64>>) = results?.into_iter().unzip();
    let (mut latencies, seconds) = (latencies.concat(), elapsed.as_secs_f64().max(1e-9));
    Ok(Sample {
        bytes_per_second: bytes.iter().sum::<usize>() as f64 / seconds,
        accesses: latencies.len(),
        median_ms: quantile(&mut latencies, 0.5),
        p99_ms: quantile(&mut latencies, 0.99),
        seconds,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use firefly_types::lock;
    use std::sync::Mutex;

    #[test]
    fn threads_take_each_step_once() {
        for (steps, threads) in [(1, 8), (8, 8), (10, 3), (10_001, 256)] {
            let taken = Mutex::new(Vec::new());
            let step = |nth, _: &mut Vec<u8>| {
                lock(&taken).extend((nth < steps).then_some(nth));
                Ok((nth < steps).then_some(5))
            };
            let sample = repeat(threads, 0, step).unwrap();
            assert_eq!(sample.accesses as u64, steps);
            assert_eq!((sample.bytes_per_second * sample.seconds).round() as u64, 5 * steps);
            lock(&taken).sort_unstable();
            assert_eq!(*lock(&taken), Vec::from_iter(0..steps));
        }
    }

    #[test]
    fn the_failure_of_one_thread_fails_the_run() {
        let error = repeat(3, 0, |nth, _| if nth == 2 { anyhow::bail!("broken") } else { Ok(None) });
        assert_eq!(error.unwrap_err().to_string(), "broken");
    }
}
