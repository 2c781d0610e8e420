//! Follows `.if`, `.elif`, `.else` and `.endif`, as in section 2.4 of HAProxy's manual.

use super::words::Variables;
use crate::statement::Statement;

/// The state of an open `.if`.
#[derive(Clone, Copy, PartialEq)]
enum Block {
    /// No condition has held so far.
    Waiting,
    Active,
    /// An earlier branch was taken, or the whole block is in a branch that is not.
    Done,
}

/// The open blocks, the outermost first.
#[derive(Default)]
pub(super) struct Conditions(Vec<Block>);

impl Conditions {
    /// Returns whether HAProxy reads the lines at this place.
    pub(super) fn hold(&self) -> bool {
        self.0.last().is_none_or(|block| *block == Block::Active)
    }

    /// Reads a line that starts with a dot, and marks it.
    pub(super) fn read(&mut self, line: &Statement, variables: &Variables<'_>) {
        let before = match line.word(0) {
            ".if" if self.hold() => Block::Waiting,
            ".if" => Block::Done,
            ".elif" | ".else" | ".endif" => match self.0.pop() {
                Some(block) => block,
                None => return line.mark_lost("no `.if` is open"),
            },
            _ => return,
        };
        line.mark_used();
        if line.word(0) == ".endif" {
            return;
        }
        self.0.push(match before {
            Block::Waiting if line.word(0) == ".else" || decide(line, variables) => Block::Active,
            Block::Waiting => Block::Waiting,
            Block::Active | Block::Done => Block::Done,
        });
    }
}

/// Returns whether the condition of a line holds. The report says so, since it may not on HAProxy's host.
fn decide(line: &Statement, variables: &Variables<'_>) -> bool {
    let condition = line.words[1..].concat();
    let all_hold = |terms: &str| terms.split("&&").try_fold(true, |all, term| Some(evaluate(term, variables)? && all));
    let Some(holds) = condition.split("||").try_fold(false, |any, terms| Some(all_hold(terms)? || any)) else {
        line.mark_lost("the converter cannot evaluate this condition, so its lines are left out");
        return false;
    };
    let result = if holds { "holds, so its lines are converted" } else { "fails, so its lines are left out" };
    line.mark_changed(format!("in this environment, and with the newest HAProxy, the condition {result}"));
    holds
}

fn evaluate(term: &str, variables: &Variables<'_>) -> Option<bool> {
    let positive = term.trim_start_matches('!');
    let is_negated = (term.len() - positive.len()) % 2 == 1;
    let holds = match positive.strip_suffix(')').and_then(|call| call.split_once('(')) {
        None if positive.is_empty() => false,
        None => positive.parse::<i64>().ok()? != 0,
        Some(("defined", name)) => variables.is_set(name),
        Some(("streq", texts)) => texts.split_once(',').map(|(one, other)| one == other)?,
        Some(("strneq", texts)) => texts.split_once(',').map(|(one, other)| one != other)?,
        Some(("feature" | "version_atleast", _)) => true,
        Some(("version_before", _)) => false,
        Some(_) => return None,
    };
    Some(holds != is_negated)
}
