//! Percentiles of measured values and of ratios.

use serde::Serialize;

/// Percentiles of single values.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Percentiles {
    pub p50: f64,
    pub p99: f64,
    pub max: f64,
}

impl Percentiles {
    /// Computes them. Without values, all are zero.
    pub fn of(values: impl IntoIterator<Item = f64>) -> Self {
        let [p50, p99, max] = quantiles(values, [50, 99, 100]);
        Self { p50, p99, max }
    }
}

/// The ratio of two values that were measured in the same rounds, and its noise.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Ratios {
    /// The ratio of their medians, so that a reader can recompute it.
    pub ratio_median: f64,
    /// The 10th percentile of the ratios within each round.
    pub ratio_p10: f64,
    /// Their 90th percentile.
    pub ratio_p90: f64,
}

impl Ratios {
    /// Divides `values` by `bases`.
    pub fn between(values: &[f64], bases: &[f64]) -> Self {
        let [ratio_p10, ratio_p90] = quantiles(values.iter().zip(bases).map(|(value, base)| value / base), [10, 90]);
        Self { ratio_median: median(values.iter().copied()) / median(bases.iter().copied()), ratio_p10, ratio_p90 }
    }
}

/// Returns the median. Of two middle values, it is the lower one.
pub fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    Percentiles::of(values).p50
}

/// Returns the value of the nearest rank for each percentage.
fn quantiles<const N: usize>(values: impl IntoIterator<Item = f64>, percentages: [usize; N]) -> [f64; N] {
    let mut sorted = Vec::from_iter(values);
    sorted.sort_by(f64::total_cmp);
    let ranks = percentages.map(|percent| (sorted.len() * percent).div_ceil(100));
    ranks.map(|rank| sorted[..rank].last().copied().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_exact_for_few_values() {
        let spread = Percentiles::of((1..=1000).map(f64::from));
        assert_eq!(spread, Percentiles { p50: 500.0, p99: 990.0, max: 1000.0 });
        let ms = Percentiles::of([0.25, 30.5, 1.0]);
        assert_eq!(ms, Percentiles { p50: 1.0, p99: 30.5, max: 30.5 });
        let ratios = Ratios::between(&[2.0, 6.0, 8.0], &[4.0, 2.0, 4.0]);
        assert_eq!((ratios.ratio_p10, ratios.ratio_median, ratios.ratio_p90), (0.5, 1.5, 3.0));
        assert_eq!(median([14.0]), 14.0);
    }
}
