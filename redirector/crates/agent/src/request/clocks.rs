//! Compares this host's wall clock with those of the other members. A node does so before it signs: a wrong clock makes
//! certificates that the others reject.

use std::time::Duration;

use redirector_base::clock::now;
use redirector_base::wall_clock::wall_clock_ms;
use redirector_policy::event::Moment;
use redirector_transport::pki::CLOCK_SKEW_MAX;
use redirector_transport::quic::Transport;

use super::Status;
use super::survey::ask_all;

/// Which of the members that respond have the same time as this node.
#[derive(Debug)]
pub(crate) struct Clocks {
    pub(crate) agreeing: usize,
    differing: Vec<String>,
    tolerance: Duration,
}

/// Why a node does not sign. The text has no time, so that a retry logs no new event.
#[derive(Debug, thiserror::Error)]
#[error(
    "this node's clock differs from that of {} by more than {}: compare `date -u` on the members, and correct the wrong one",
    .members.join(" and "),
    humantime::format_duration(*.tolerance)
)]
pub(crate) struct ClocksDiffer {
    members: Vec<String>,
    tolerance: Duration,
}

impl Clocks {
    /// Asks all other members for their time.
    pub(crate) async fn compare(transport: &Transport) -> Self {
        // A certificate is valid from `CLOCK_SKEW_MAX` before its issue, and is renewed after half of its lifetime.
        let tolerance = transport.certificate_lifetime().map_or(CLOCK_SKEW_MAX, |it| CLOCK_SKEW_MAX.min(it / 2));
        let mut clocks = Self { agreeing: 0, differing: Vec::new(), tolerance };
        for peer in ask_all(transport.clone(), Status::Clock).await {
            let peer = peer.into_part::<Moment>();
            let Ok(theirs) = peer.response else { continue };
            let age_ms = (now() / 1_000_000).saturating_sub(peer.midway_ms);
            if Duration::from_millis(wall_clock_ms().abs_diff(theirs.at_ms.saturating_add(age_ms))) <= tolerance {
                clocks.agreeing += 1;
            } else {
                clocks.differing.push(peer.name);
            }
        }
        clocks
    }

    /// Fails unless most clocks agree with that of this node, which counts too.
    pub(crate) fn check_majority(self) -> Result<(), ClocksDiffer> {
        if self.differing.len() <= self.agreeing { Ok(()) } else { self.check_all() }
    }

    /// Fails if any clock differs.
    pub(crate) fn check_all(self) -> Result<(), ClocksDiffer> {
        let Self { differing: members, tolerance, .. } = self;
        if members.is_empty() { Ok(()) } else { Err(ClocksDiffer { members, tolerance }) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_wrong_clock_of_three_stops_only_its_own_node() {
        let clocks = |agreeing, differing| Clocks {
            agreeing,
            differing: vec!["n2".to_owned(); differing],
            tolerance: CLOCK_SKEW_MAX,
        };
        for (agreeing, differing, may_sign) in [(0, 0, true), (1, 1, true), (0, 2, false), (0, 1, false), (1, 2, false)]
        {
            assert_eq!(clocks(agreeing, differing).check_majority().is_ok(), may_sign, "{agreeing} to {differing}");
            assert_eq!(clocks(agreeing, differing).check_all().is_ok(), differing == 0);
        }
    }
}
