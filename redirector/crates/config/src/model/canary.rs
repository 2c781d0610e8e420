//! The canary of a service: another pool that gets some of its new flows.

use std::fmt;
use std::str::FromStr;

use redirector_ebpf::tables::service::WHOLE_SHARE;
use serde::{Deserialize, Serialize};

use super::text_form;
use crate::Prefix;
use crate::parse::reader::Reader;
use crate::parse::values::{self, InvalidValue};

/// Which new flows of a service go to another pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CanaryConfig {
    /// Name of the canary pool.
    pub pool: String,
    /// Its share of the new flows.
    pub share: CanaryShare,
    /// Clients whose new flows always go to the canary pool, in addition to its share.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub clients: Vec<Prefix>,
}

/// A share of new flows, in hundredths of a per cent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CanaryShare(pub u16);

impl CanaryShare {
    /// Returns the share in per cent.
    pub fn percent(self) -> f64 {
        f64::from(self.0) / 100.0
    }
}

impl fmt::Display for CanaryShare {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}%", self.percent())
    }
}

impl FromStr for CanaryShare {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        share(text).map_err(|invalid| format!("{}: {}", invalid.message, invalid.fix))
    }
}

text_form::implement!(CanaryShare, share);

/// Parses a percentage with at most two decimals, such as `0.25%`.
fn share(text: &str) -> Result<CanaryShare, InvalidValue> {
    if let Some(number) = text.strip_suffix('%')
        && let Ok(percent) = number.trim_end().parse::<f64>()
    {
        let hundredths = percent * 100.0;
        let is_whole = (hundredths - hundredths.round()).abs() < 1e-6;
        if is_whole && (0.0..=f64::from(WHOLE_SHARE)).contains(&hundredths) {
            return Ok(CanaryShare(hundredths.round() as u16));
        }
    }
    Err(InvalidValue::new(format!("{text:?} is not a share"), "write \"0.01%\" to \"100%\", as in \"5%\""))
}

pub(crate) fn canary(r: &mut Reader<'_>) -> CanaryConfig {
    let fix = "write a list of prefixes, as in clients = [\"192.0.2.0/24\"]";
    CanaryConfig {
        pool: r.required("pool", values::name, "add the name of a [[pool]]").unwrap_or_default(),
        clients: r.parsed_list("clients", values::prefix, fix),
        share: r.parsed("share", share).unwrap_or_default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_share_is_read_as_it_is_written() {
        for share in (0..=WHOLE_SHARE).map(CanaryShare) {
            assert_eq!(share.to_string().parse(), Ok(share));
        }
        assert_eq!(CanaryShare(500).to_string(), "5%");
        for invalid in ["5", "0.05", "101%", "-1%", "0.001%", "NaN%", "%"] {
            assert!(invalid.parse::<CanaryShare>().is_err(), "{invalid}");
        }
    }
}
