//! Rules for the result of a test: when it is skipped, and when it may run twice.
//!
//! Rust's tests only pass or fail. So a test says more by the first words of the error that it returns:
//!
//! | error | meaning | result |
//! |---|---|---|
//! | `inconclusive: REASON` | this host does not let the test reach a verdict | skipped |
//! | `too slow: REASON` | all values were right, but a time limit was missed | failed |

/// Tests that need a quiet machine, and why. They run a second time if they were too slow or inconclusive.
pub(super) const MAY_RUN_TWICE: &[(&str, &str)] = &[
    ("alone::false_suspicions::busy_machine_causes_no_suspicions", "a hypervisor may stop a CPU for over 30 ms"),
    (
        "alone::long::million::flows_are_listed_and_migrations_do_not_stall_the_agent",
        "a stall of the machine looks like one of the agent",
    ),
    ("alone::shedding::measured_capacity_is_used_by_the_agent", "`doctor --capacity` refuses much steal time"),
];

/// The result of one run of a test.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Passed,
    /// The test could not reach a verdict, for this reason.
    Skipped(String),
    /// The test missed this time limit.
    TooSlow(String),
    Failed,
}

impl Verdict {
    /// Returns the verdict on a test that did not pass and printed `output`.
    pub(super) fn of_failure(output: &str) -> Self {
        // A test prints its own error last.
        let error = output.lines().rev().find_map(|line| line.strip_prefix("Error: "));
        match error.and_then(|error| error.split_once(": ")) {
            _ if output.contains(" panicked at ") => Self::Failed,
            Some(("inconclusive", reason)) => Self::Skipped(reason.to_owned()),
            Some(("too slow", reason)) => Self::TooSlow(reason.to_owned()),
            _ => Self::Failed,
        }
    }

    pub(super) fn is_failure(&self) -> bool {
        matches!(self, Self::TooSlow(_) | Self::Failed)
    }

    /// Returns whether the test of this name may run again after this verdict.
    pub(super) fn allows_second_run(&self, test: &str) -> bool {
        matches!(self, Self::Skipped(_) | Self::TooSlow(_)) && MAY_RUN_TWICE.iter().any(|(name, _)| *name == test)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_error_decides() {
        for (output, verdict) in [
            ("up\nError: inconclusive: cannot mount: EPERM\n", Verdict::Skipped("cannot mount: EPERM".into())),
            ("Error: too slow: 40 ms\n\nStack backtrace:\n", Verdict::TooSlow("40 ms".into())),
            ("Error: inconclusive: a child\nError: 1 connection broke\n", Verdict::Failed),
            ("Error: 1 connection broke\n\nCaused by:\n    too slow: 40 ms\n", Verdict::Failed),
            ("thread 'a' panicked at a.rs\nError: inconclusive: busy\n", Verdict::Failed),
            ("", Verdict::Failed),
        ] {
            assert_eq!(Verdict::of_failure(output), verdict, "{output}");
        }
    }

    #[test]
    fn second_run_needs_a_listed_test_without_wrong_values() {
        let listed = MAY_RUN_TWICE[0].0;
        let too_slow = Verdict::TooSlow(String::new());
        assert!(too_slow.allows_second_run(listed));
        assert!(!too_slow.allows_second_run("another") && too_slow.is_failure());
        assert!(!Verdict::Failed.allows_second_run(listed));
    }
}
