//! Durations in files, requests and arguments.

use std::time::Duration;

use humantime::DurationError;

/// Longest duration: 100 years. Adding it to a clock cannot overflow.
const DURATION_MAX: Duration = Duration::from_hours(100 * 8766);

/// `humantime` panics if a sum is exactly 2^64 seconds. No text within these two limits reaches that.
const TEXT_BYTES_MAX: usize = 100;
const DIGITS_MAX: usize = 10;

/// Parses a duration with its unit, such as `30s` or `1h 30m`.
pub fn parse_duration(text: &str) -> Result<Duration, DurationError> {
    // A number may have spaces between its digits.
    let mut numbers = text.split(|c: char| c.is_alphabetic() || c == '.');
    let has_long_number = numbers.any(|number| number.bytes().filter(u8::is_ascii_digit).count() > DIGITS_MAX);
    if has_long_number || text.len() > TEXT_BYTES_MAX {
        return Err(DurationError::NumberOverflow);
    }

    let duration = humantime::parse_duration(text)?;
    if duration > DURATION_MAX { Err(DurationError::NumberOverflow) } else { Ok(duration) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn huge_duration_is_an_error() {
        for text in ["18446744073709551615s 1000000000ns", "1844674407 3709551615s 1000ms", "101years"] {
            assert_eq!(parse_duration(text), Err(DurationError::NumberOverflow), "{text}");
        }
        assert_eq!(parse_duration("1s 1000000000ns"), Ok(Duration::from_secs(2)));
        assert_eq!(parse_duration("100years"), Ok(DURATION_MAX));
    }
}
