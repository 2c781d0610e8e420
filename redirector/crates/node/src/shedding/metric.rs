//! Metrics of this host, their severity, and the health score.
//!
//! Each metric is graded between its two thresholds. The worst metric of an [`Area`] gives that area 0 to 25 points,
//! and the health score is the sum over all areas.

use std::collections::BTreeMap;

use redirector_types::time::Time;
use serde::{Deserialize, Serialize};

use super::thresholds::{Area, Metric};

/// Points of an area whose metrics are all good.
const POINTS: f64 = 25.0;

/// How bad the value of a metric is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Up to the first threshold.
    Good,
    /// Between the two thresholds.
    Poor,
    /// At or beyond the second threshold.
    Bad,
}

/// The measured value of a metric.
#[derive(Clone, Debug, PartialEq)]
pub struct MetricValue {
    /// The metric, with its thresholds.
    pub metric: Metric,
    /// The value, in the unit that ends the metric's name.
    pub value: f64,
}

impl MetricValue {
    /// Returns 1 for a good value, 0 for a bad one, and a linear value in between.
    pub(crate) fn grade(&self) -> f64 {
        let grade = (self.metric.bad - self.value) / (self.metric.bad - self.metric.good);
        if grade.is_nan() { 0.0 } else { grade.clamp(0.0, 1.0) }
    }

    fn severity(&self) -> Severity {
        match self.grade() {
            1.0 => Severity::Good,
            0.0 => Severity::Bad,
            _ => Severity::Poor,
        }
    }
}

/// The status of a metric, for display.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct MetricStatus {
    pub area: Area,
    pub name: String,
    /// The value, in the unit that ends the name. `None` if it is infinite, as for a write that fails.
    pub value: Option<f64>,
    /// The first threshold: values beyond it are not good.
    pub good: f64,
    /// The second threshold: values from here on are bad.
    pub bad: f64,
    pub severity: Severity,
    pub state_age_ms: u64,
}

/// The status of an area, for display.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
pub struct AreaStatus {
    /// The area.
    pub area: Area,
    /// Its points, 0 to 25: those of its worst metric.
    pub points: u8,
}

/// The latest value of each metric.
#[derive(Clone, Debug, Default)]
pub struct Metrics {
    readings: BTreeMap<(Area, &'static str), (MetricValue, Severity, Time)>,
}

impl Metrics {
    /// Replaces all values. Returns the metrics whose severity changed, with value and severity. Metrics without a new
    /// value are removed.
    pub fn observe(&mut self, readings: Vec<MetricValue>, now: Time) -> Vec<(&'static str, f64, Severity)> {
        let mut changed = Vec::new();
        let mut before = std::mem::take(&mut self.readings);
        for reading in readings {
            let metric = reading.metric;
            let severity = reading.severity();
            let key = (metric.area, metric.name);
            let since = match before.remove(&key) {
                Some((_, was, since)) if was == severity => since,
                // A new metric that is good is not a change. Otherwise each start would report all metrics.
                None if severity == Severity::Good => now,
                _ => {
                    changed.push((metric.name, reading.value, severity));
                    now
                }
            };
            self.readings.insert(key, (reading, severity, since));
        }
        changed
    }

    /// An area's points, 0 to 25: those of its worst metric. Metrics without a value do not count.
    pub(crate) fn points(&self, area: Area) -> u8 {
        let grades = self.readings.iter().filter(|((of, _), _)| *of == area).map(|(_, (reading, ..))| reading.grade());
        (POINTS * grades.fold(1.0, f64::min)).round() as u8
    }

    /// The health score, 0 to 100.
    pub fn score(&self) -> u8 {
        Area::ALL.iter().map(|area| self.points(*area)).sum()
    }

    /// Whether a vital metric is bad. The node must not serve then.
    pub fn has_failed(&self) -> bool {
        self.readings.values().any(|(reading, severity, _)| reading.metric.is_vital && *severity == Severity::Bad)
    }

    /// All metrics, ordered by area.
    pub fn statuses(&self, now: Time) -> Vec<MetricStatus> {
        let statuses = self.readings.values().map(|(reading, severity, since)| MetricStatus {
            area: reading.metric.area,
            name: reading.metric.name.to_owned(),
            // JSON has no infinity.
            value: reading.value.is_finite().then(|| (reading.value * 10.0).round() / 10.0),
            good: reading.metric.good,
            bad: reading.metric.bad,
            severity: *severity,
            state_age_ms: (now - *since).as_millis() as u64,
        });
        statuses.collect()
    }

    /// All areas with their points.
    pub fn areas(&self) -> Vec<AreaStatus> {
        Area::ALL.iter().map(|area| AreaStatus { area: *area, points: self.points(*area) }).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reading(area: Area, name: &'static str, value: f64, good: f64, bad: f64) -> MetricValue {
        let metric = Metric { is_vital: area == Area::Storage, ..Metric::new(area, name, good, bad) };
        MetricValue { metric, value }
    }

    #[test]
    fn grade_for_rising_and_falling_metrics() {
        for (value, good, bad, grade) in [
            (5.0, 10.0, 20.0, 1.0),
            (10.0, 10.0, 20.0, 1.0),
            (15.0, 10.0, 20.0, 0.5),
            (20.0, 10.0, 20.0, 0.0),
            (99.0, 10.0, 20.0, 0.0),
            (50.0, 10.0, 2.0, 1.0),
            (6.0, 10.0, 2.0, 0.5),
            (0.0, 10.0, 2.0, 0.0),
            (f64::NAN, 10.0, 20.0, 0.0),
            (f64::INFINITY, 10.0, 20.0, 0.0),
        ] {
            assert_eq!(reading(Area::Cpu, "x", value, good, bad).grade(), grade, "{value} of {good} to {bad}");
        }
    }

    #[test]
    fn worst_metric_of_an_area_counts() {
        let mut metrics = Metrics::default();
        assert_eq!((metrics.score(), metrics.has_failed()), (100, false), "no values yet");
        let second = Time::from_secs(1);
        let fine = vec![
            reading(Area::Cpu, "steal", 0.0, 10.0, 60.0),
            reading(Area::Cpu, "loop", 500.0, 200.0, 2000.0),
            reading(Area::Storage, "fsync", 10.0, 100.0, 2000.0),
        ];
        assert_eq!(metrics.observe(fine.clone(), second), [("loop", 500.0, Severity::Poor)]);
        assert_eq!((metrics.points(Area::Cpu), metrics.score()), (21, 96));
        let mut failed = fine.clone();
        failed[2].value = 3000.0;
        assert_eq!(metrics.observe(failed.clone(), Time::from_secs(2)), [("fsync", 3000.0, Severity::Bad)]);
        assert_eq!(metrics.observe(failed, Time::from_secs(5)), [], "a change is reported once");
        assert_eq!((metrics.score(), metrics.has_failed()), (71, true));
        let statuses = metrics.statuses(Time::from_secs(6));
        assert_eq!(statuses.iter().map(|one| one.state_age_ms).collect::<Vec<_>>(), [5000, 5000, 4000]);
        let endless = vec![reading(Area::Storage, "fsync", f64::INFINITY, 100.0, 2000.0)];
        let mut other = metrics.clone();
        other.observe(endless, Time::from_secs(6));
        let json = serde_json::to_string(&other.statuses(Time::from_secs(6))).unwrap();
        assert_eq!(serde_json::from_str::<Vec<MetricStatus>>(&json).unwrap()[0].value, None, "{json}");
        assert_eq!(metrics.observe(fine, Time::from_secs(7)), [("fsync", 10.0, Severity::Good)]);
        assert!(!metrics.has_failed());
    }
}
