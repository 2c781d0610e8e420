//! Reads the fields of a row, and formats them.

use serde_json::Value;

/// Stands for a figure that was not measured.
pub(super) const NONE: &str = "–";

/// Returns a figure of a row by its path, such as `gap_ms.p50`.
pub(super) fn figure(row: &Value, path: &str) -> Option<f64> {
    path.split('.').try_fold(row, |value, key| value.get(key))?.as_f64()
}

/// Returns a field as text: a string as it is, and a figure as by [`number`].
pub(super) fn text(row: &Value, path: &str) -> String {
    match row[path].as_str() {
        Some(text) => text.to_owned(),
        None => figure(row, path).map_or_else(|| NONE.to_owned(), number),
    }
}

/// Returns a ratio as text. It is a tie if each side has won at least a tenth of the rounds.
pub(super) fn ratio(ratios: &Value) -> String {
    let [median, low, high] =
        ["ratio_median", "ratio_p10", "ratio_p90"].map(|name| figure(ratios, name).unwrap_or_default());
    if (low..=high).contains(&1.0) { "tie".to_owned() } else { format!("{median:.2}") }
}

/// Returns a count of a row with its noun: 1 round, 5 rounds.
pub(super) fn counted(row: &Value, field: &str, noun: &str) -> String {
    format!("{} {noun}{}", text(row, field), if row[field] == 1 { "" } else { "s" })
}

/// Formats a number with three significant digits and thousands separators.
pub(super) fn number(value: f64) -> String {
    let digits = match value.abs() {
        size if size >= 100.0 || value.fract() == 0.0 => 0,
        size if size >= 10.0 => 1,
        _ => 2,
    };
    let text = format!("{value:.digits$}");
    let (whole, fraction) = text.split_at(text.find('.').unwrap_or(text.len()));
    let mut grouped = String::new();
    for (at, digit) in whole.chars().enumerate() {
        let left = whole.len() - at;
        if at > 0 && left.is_multiple_of(3) && !grouped.ends_with('-') {
            grouped.push(',');
        }
        grouped.push(digit);
    }
    grouped + fraction
}
