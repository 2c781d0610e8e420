//! Percentiles of measured values and of ratios.

use anyhow::Result;
use hdrhistogram::Histogram;
use serde::Serialize;

/// Percentiles of single values.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[expect(missing_docs, reason = "each is the quantile that it names")]
pub struct Percentiles {
    pub p50: f64,
    pub p99: f64,
    pub max: f64,
}

impl Percentiles {
    /// Computes them from counts, with five digits of precision.
    ///
    /// # Errors
    /// If a count exceeds the histogram's range.
    pub fn of_counts(values: impl IntoIterator<Item = u64>) -> Result<Self> {
        let mut histogram = Histogram::<u64>::new(5)?;
        for value in values {
            histogram.record(value)?;
        }
        let [p50, p99] = [0.5, 0.99].map(|share| histogram.value_at_quantile(share) as f64);
        Ok(Self { p50, p99, max: histogram.max() as f64 })
    }

    /// Computes them from milliseconds, with a resolution of one microsecond.
    ///
    /// # Errors
    /// As [`Percentiles::of_counts`].
    pub fn of_ms(values: impl IntoIterator<Item = f64>) -> Result<Self> {
        let us = values.into_iter().map(|ms| (ms * 1000.0).round() as u64);
        let Self { p50, p99, max } = Self::of_counts(us)?;
        Ok(Self { p50: p50 / 1000.0, p99: p99 / 1000.0, max: max / 1000.0 })
    }
}

/// Percentiles of ratios to the floor. Each ratio is of two successive measurements.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[expect(missing_docs, reason = "each is the quantile that it names")]
pub struct Ratios {
    pub ratio_median: f64,
    pub ratio_p10: f64,
    pub ratio_p90: f64,
}

impl Ratios {
    /// Computes them with four digits of precision.
    ///
    /// # Errors
    /// If a ratio exceeds the histogram's range.
    pub fn of(ratios: impl IntoIterator<Item = f64>) -> Result<Self> {
        let [ratio_p10, ratio_median, ratio_p90] = quantiles(ratios, [0.1, 0.5, 0.9])?;
        Ok(Self { ratio_median, ratio_p10, ratio_p90 })
    }
}

/// Returns the median.
///
/// # Errors
/// If a value exceeds the histogram's range.
pub fn median(values: impl IntoIterator<Item = f64>) -> Result<f64> {
    Ok(quantiles(values, [0.5])?[0])
}

/// Returns quantiles of positive values, with four significant digits and at most four decimal places.
fn quantiles<const N: usize>(values: impl IntoIterator<Item = f64>, at: [f64; N]) -> Result<[f64; N]> {
    const UNIT: f64 = 10_000.0;
    let mut histogram = Histogram::<u64>::new(4)?;
    for value in values {
        histogram.record((value * UNIT).round() as u64)?;
    }
    // Use the least value of the histogram's bucket, so that integers stay integers.
    Ok(at.map(|share| histogram.lowest_equivalent(histogram.value_at_quantile(share)) as f64 / UNIT))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_exact_for_few_values() {
        let spread = Percentiles::of_counts(1..=1000).unwrap();
        assert_eq!(spread, Percentiles { p50: 500.0, p99: 990.0, max: 1000.0 });
        let ms = Percentiles::of_ms([0.25, 30.5, 1.0]).unwrap();
        assert_eq!(ms, Percentiles { p50: 1.0, p99: 30.5, max: 30.5 });
        let ratios = Ratios::of([0.5, 0.6, 0.7, 0.65, 0.55]).unwrap();
        assert_eq!((ratios.ratio_p10, ratios.ratio_median, ratios.ratio_p90), (0.5, 0.6, 0.7));
        assert_eq!(median([14.0]).unwrap(), 14.0);
    }
}
