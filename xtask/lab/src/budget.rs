//! Cost limits of the BPF programs (`xtask/budget.toml`), and the text form in which a test in a virtual machine
//! reports costs.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};
use xtask::{step, user};

/// Embedded, since tests also run in virtual machines without the source tree.
const BUDGET: &str = include_str!("../../budget.toml");

/// If this is set, tests do not compare costs with the budget: `--record` is about to replace it.
pub const RECORD_ENV: &str = "REDIRECTOR_RECORD_BUDGET";

/// Cost of a program, or its limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Cost {
    /// Stack of the deepest call chain, as Linux 6.1 counts it.
    pub stack_bytes: u64,
    /// Instructions that the kernel's verifier processed.
    pub verified_instructions: u32,
}

/// Costs by program.
pub type Costs = BTreeMap<String, Cost>;

/// Returns the budget of the time when this program was built.
///
/// # Errors
/// `xtask/budget.toml` was malformed at build time.
pub fn budget() -> Result<Costs> {
    toml::from_str(BUDGET).context("read xtask/budget.toml")
}

/// Writes these costs as the new budget, plus an eighth for verified instructions, since untested kernels count
/// differently.
///
/// # Errors
/// `xtask/budget.toml` cannot be written.
pub fn record(costs: &Costs) -> Result<()> {
    let with_margin = |instructions: u32| (instructions + instructions / 8).next_multiple_of(100);
    let budget = costs
        .iter()
        .map(|(name, cost)| (name, Cost { verified_instructions: with_margin(cost.verified_instructions), ..*cost }));
    let text = toml::to_string(&budget.collect::<BTreeMap<_, _>>()).context("write the budget as TOML")?;
    let path = step::workspace().join("xtask/budget.toml");
    let text =
        format!("# What each BPF program may cost on any kernel; written by `cargo xtask test --record`.\n\n{text}");
    user::write(&path, &text)
}

impl Cost {
    pub fn max(self, other: Self) -> Self {
        Self {
            stack_bytes: self.stack_bytes.max(other.stack_bytes),
            verified_instructions: self.verified_instructions.max(other.verified_instructions),
        }
    }

    /// Formats the line in which a test reports the cost of a program.
    pub fn line(self, program: &str) -> String {
        let Self { stack_bytes, verified_instructions } = self;
        format!("{program}: {stack_bytes} bytes of stack, {verified_instructions} verified instructions")
    }

    /// Parses a line of [`Cost::line`]. Returns `None` for any other line.
    pub fn from_line(line: &str) -> Option<(String, Self)> {
        let (head, tail) = line.split_once(" bytes of stack, ")?;
        let (program, stack) = head.rsplit_once(": ")?;
        // The test's own name may come before it on the same line.
        let program = program.rsplit(' ').next().unwrap_or(program);
        let instructions = tail.strip_suffix(" verified instructions")?;
        let cost = Self { stack_bytes: stack.parse().ok()?, verified_instructions: instructions.parse().ok()? };
        Some((program.to_owned(), cost))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cost_line_is_parsed_and_other_lines_are_ignored() {
        let cost = Cost { stack_bytes: 512, verified_instructions: 1234 };
        let line = format!("test programs::all ... {}", cost.line("redirector"));
        assert_eq!(Cost::from_line(&line), Some(("redirector".to_owned(), cost)));
        assert_eq!(Cost::from_line("redirector: verdict 2"), None);
    }
}
