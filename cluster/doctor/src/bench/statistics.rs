//! Quantiles, and the rule by which hardware counts as slow.

/// A rate is slow below this share of the usual one.
const MAX_SLOW_SHARE: f64 = 0.5;

/// The value that has this share of `values` below it, or 0 if there are none. Of two values, the higher is the median.
pub(super) fn quantile(values: &mut [f64], share: f64) -> f64 {
    let Some(last) = values.len().checked_sub(1) else { return 0.0 };
    let at = (values.len() as f64 * share) as usize;
    *values.select_nth_unstable_by(at.min(last), f64::total_cmp).1
}

/// The rate with which others of the same kind are compared.
#[derive(Clone, Copy, Debug)]
pub struct Baseline {
    pub quantile: f64,
    /// With fewer rates than this, none is slow.
    pub min_count: usize,
}

impl Baseline {
    /// The indices of the slow rates, each with its rate and the baseline. An absent rate does not count.
    pub fn slow(self, rates: impl Iterator<Item = Option<f64>>) -> Vec<(usize, f64, f64)> {
        let known: Vec<(usize, f64)> = rates.enumerate().filter_map(|(at, rate)| Some((at, rate?))).collect();
        let usual = quantile(&mut Vec::from_iter(known.iter().map(|(_, rate)| *rate)), self.quantile);
        let slow =
            known.iter().filter(|(_, rate)| known.len() >= self.min_count && *rate < MAX_SLOW_SHARE * usual);
        slow.map(|&(at, rate)| (at, rate, usual)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_values_of_the_sample() {
        let of = |share| quantile(&mut [4.0, 1.0, 3.0, 2.0], share);
        assert_eq!([0.0, 0.5, 0.99, 1.0].map(of), [1.0, 3.0, 4.0, 4.0]);
        assert_eq!(quantile(&mut [], 0.5), 0.0);
    }

    #[test]
    fn only_known_rates_count_towards_the_baseline() {
        let slow =
            |min_count| Baseline { quantile: 0.5, min_count }.slow([None, Some(4.0), Some(9.0)].into_iter());
        assert_eq!((slow(2), slow(3)), (vec![(1, 4.0, 9.0)], vec![]));
    }
}
