//! Cost limits of the BPF programs (`xtask/budget.toml`), and the text form in which a test in a virtual machine
//! reports costs.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use serde::{Deserialize, Serialize};
use xtask::{step, user};

/// Embedded, since tests also run in virtual machines without the source tree.
const BUDGET: &str = include_str!("../../budget.toml");

/// Most verified instructions that the budget may allow a program. Without a cap, the budget follows the code until a
/// kernel rejects the program at its limit of one million.
const VERIFIED_INSTRUCTIONS_MAX: u32 = 400_000;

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

pub type Costs = BTreeMap<String, Cost>;

/// Returns the budget of the time when this program was built.
pub fn budget() -> Result<Costs> {
    parse(BUDGET).context("read xtask/budget.toml")
}

fn parse(text: &str) -> Result<Costs> {
    let budget: Costs = toml::from_str(text)?;
    check_cap(&budget)?;
    Ok(budget)
}

/// Writes these costs as the new budget, plus an eighth for verified instructions, since untested kernels count
/// differently. Fails for a cost above the cap.
pub(crate) fn record(costs: &Costs) -> Result<()> {
    let text = toml::to_string(&budget_for(costs)?).context("write the budget as TOML")?;
    let path = step::workspace().join("xtask/budget.toml");
    let text =
        format!("# What each BPF program may cost on any kernel; written by `cargo xtask test --record`.\n\n{text}");
    user::write(&path, &text)
}

fn budget_for(costs: &Costs) -> Result<Costs> {
    check_cap(costs)?;
    let mut budget = costs.clone();
    for cost in budget.values_mut() {
        let measured = cost.verified_instructions;
        cost.verified_instructions = (measured + measured / 8).next_multiple_of(100).min(VERIFIED_INSTRUCTIONS_MAX);
    }
    Ok(budget)
}

fn check_cap(budget: &Costs) -> Result<()> {
    for (program, cost) in budget {
        let instructions = cost.verified_instructions;
        ensure!(
            instructions <= VERIFIED_INSTRUCTIONS_MAX,
            "{program}: {instructions} verified instructions are above the fixed cap of {VERIFIED_INSTRUCTIONS_MAX}: \
             simplify the program, or move a part of it behind a tail call"
        );
    }
    Ok(())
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
    pub(crate) fn from_line(line: &str) -> Option<(String, Self)> {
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
    fn budget_above_the_cap_is_neither_recorded_nor_read() {
        let costs = |verified_instructions| {
            Costs::from([("redirector_slow".to_owned(), Cost { stack_bytes: 448, verified_instructions })])
        };
        assert_eq!(budget_for(&costs(80_000)).unwrap(), costs(90_000));
        assert_eq!(budget_for(&costs(390_000)).unwrap(), costs(400_000));
        let error = budget_for(&costs(400_100)).unwrap_err().to_string();
        assert!(error.contains("redirector_slow: 400100") && error.contains("cap of 400000"), "{error}");

        let file = |instructions| toml::to_string(&costs(instructions)).unwrap();
        assert_eq!(parse(&file(400_000)).unwrap(), costs(400_000));
        assert!(parse(&file(400_001)).is_err());
        budget().unwrap();
    }

    #[test]
    fn cost_line_is_parsed_and_other_lines_are_ignored() {
        let cost = Cost { stack_bytes: 512, verified_instructions: 1234 };
        let line = format!("test programs::all ... {}", cost.line("redirector"));
        assert_eq!(Cost::from_line(&line), Some(("redirector".to_owned(), cost)));
        assert_eq!(Cost::from_line("redirector: verdict 2"), None);
    }
}
