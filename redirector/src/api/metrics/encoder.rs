//! Encodes a list of objects as Prometheus metrics, like a table: each row has its labels, each column is one metric.

use std::fmt;

use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _, MetricEncoder};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use redirector_health::heartbeat::LatencyBuckets;

type Label = (&'static str, String);

/// A field of a view as a sample. `None` leaves the series out.
pub(super) trait Value {
    fn sample(self) -> Option<f64>;
}

macro_rules! numbers {
    ($($number:ty),*) => {$(
        impl Value for $number {
            fn sample(self) -> Option<f64> {
                Some(self as f64)
            }
        }
    )*};
}

numbers!(u8, u16, u32, u64, usize, f64);

impl Value for bool {
    fn sample(self) -> Option<f64> {
        Some(self.into())
    }
}

impl<V: Value> Value for Option<V> {
    fn sample(self) -> Option<f64> {
        self?.sample()
    }
}

/// Converts milliseconds to seconds.
pub(super) fn from_ms(time: impl Value) -> Option<f64> {
    Some(time.sample()? / 1e3)
}

/// Converts microseconds to seconds.
pub(super) fn from_us(time: impl Value) -> Option<f64> {
    Some(time.sample()? / 1e6)
}

/// Converts per cent to a ratio.
pub(super) fn from_percent(share: impl Value) -> Option<f64> {
    Some(share.sample()? / 100.0)
}

/// A histogram of durations. Its buckets are not cumulative.
pub(super) struct Histogram {
    sum_s: f64,
    /// Upper bounds in seconds, and the number of times in only that bucket.
    buckets: Vec<(f64, u64)>,
}

impl Histogram {
    /// `counts` has one more element than `bounds_s`, for all longer times.
    pub(super) fn new(bounds_s: impl Iterator<Item = f64>, counts: &[u64], sum_s: f64) -> Self {
        Self { sum_s, buckets: bounds_s.chain([f64::INFINITY]).zip(counts.iter().copied()).collect() }
    }

    pub(super) fn of(times: &LatencyBuckets) -> Self {
        Self::new(LatencyBuckets::BOUNDS_US.into_iter().filter_map(from_us), &times.counts, times.sum_us as f64 / 1e6)
    }
}

/// The output of one scrape.
pub(super) struct Encoder<'e>(pub(super) DescriptorEncoder<'e>);

impl<'e> Encoder<'e> {
    /// Starts a table with one series per row. `names` are the label names, and `values` returns a row's label values.
    pub(super) fn table<R: Copy, const N: usize>(
        &mut self,
        rows: impl IntoIterator<Item = R>,
        names: [&'static str; N],
        values: impl Fn(R) -> [String; N],
    ) -> Table<'_, 'e, R> {
        Table {
            out: &mut self.0,
            rows: rows.into_iter().map(|row| (names.into_iter().zip(values(row)).collect(), row)).collect(),
        }
    }

    /// Starts metrics without labels.
    pub(super) fn single<R: Copy>(&mut self, row: Option<R>) -> Table<'_, 'e, R> {
        self.table(row, [], |_| [])
    }
}

/// Rows with their labels.
pub(super) struct Table<'o, 'e, R> {
    out: &'o mut DescriptorEncoder<'e>,
    rows: Vec<(Vec<Label>, R)>,
}

impl<R: Copy> Table<'_, '_, R> {
    pub(super) fn gauge<V: Value>(&mut self, name: &str, help: &str, value: impl Fn(R) -> V) -> fmt::Result {
        self.metric(name, help, MetricType::Gauge, |row| value(row).sample(), |mut out, value| out.encode_gauge(&value))
    }

    /// Prometheus adds `_total` to the name.
    pub(super) fn counter<V: Value>(&mut self, name: &str, help: &str, value: impl Fn(R) -> V) -> fmt::Result {
        let write = |out: MetricEncoder, value| ConstCounter::new(value).encode(out);
        self.metric(name, help, MetricType::Counter, |row| value(row).sample(), write)
    }

    pub(super) fn histogram(&mut self, name: &str, help: &str, times: impl Fn(R) -> Histogram) -> fmt::Result {
        let write = |mut out: MetricEncoder, Histogram { sum_s, buckets }| {
            out.encode_histogram::<[Label; 0]>(sum_s, buckets.iter().map(|(_, count)| count).sum(), &buckets, None)
        };
        self.metric(name, help, MetricType::Histogram, |row| Some(times(row)), write)
    }

    /// Writes 1 with the label `state`. The other states have no series: large sites have too many objects for that.
    pub(super) fn state<S: AsRef<str>>(&mut self, name: &str, help: &str, of: impl Fn(R) -> Option<S>) -> fmt::Result {
        self.labelled_metric(name, help, MetricType::Gauge, "state", |row| of(row).map(|state| (state, 1u8)))
    }

    /// Writes several gauges for each row, which `label` tells apart.
    pub(super) fn gauges<S: AsRef<str>, V: Value, I: IntoIterator<Item = (S, V)>>(
        &mut self,
        name: &str,
        help: &str,
        label: &str,
        values: impl Fn(R) -> I,
    ) -> fmt::Result {
        self.labelled_metric(name, help, MetricType::Gauge, label, values)
    }

    /// Writes several counters for each row, which `label` tells apart.
    pub(super) fn counters<S: AsRef<str>, V: Value, I: IntoIterator<Item = (S, V)>>(
        &mut self,
        name: &str,
        help: &str,
        label: &str,
        values: impl Fn(R) -> I,
    ) -> fmt::Result {
        self.labelled_metric(name, help, MetricType::Counter, label, values)
    }

    /// Writes one series for each row that has a value. A metric without series is left out.
    fn metric<T>(
        &mut self,
        name: &str,
        help: &str,
        kind: MetricType,
        value: impl Fn(R) -> Option<T>,
        write: impl Fn(MetricEncoder, T) -> fmt::Result,
    ) -> fmt::Result {
        let mut samples = self.rows.iter().filter_map(|(labels, row)| Some((labels, value(*row)?))).peekable();
        if samples.peek().is_none() {
            return Ok(());
        }
        let mut metric = self.out.encode_descriptor(name, help, None, kind)?;
        samples.try_for_each(|(labels, value)| write(metric.encode_family(labels)?, value))
    }

    /// Writes several series for each row, with `label` as a further label.
    fn labelled_metric<S: AsRef<str>, V: Value, I: IntoIterator<Item = (S, V)>>(
        &mut self,
        name: &str,
        help: &str,
        kind: MetricType,
        label: &str,
        values: impl Fn(R) -> I,
    ) -> fmt::Result {
        if self.rows.is_empty() {
            return Ok(());
        }
        let mut metric = self.out.encode_descriptor(name, help, None, kind)?;
        for (labels, row) in &self.rows {
            for (part, value) in values(*row) {
                let Some(value) = value.sample() else { continue };
                let labels = (labels.as_slice(), [(label, part.as_ref())]);
                let mut out = metric.encode_family(&labels)?;
                match kind {
                    MetricType::Counter => ConstCounter::new(value).encode(out)?,
                    _ => out.encode_gauge(&value)?,
                }
            }
        }
        Ok(())
    }
}
