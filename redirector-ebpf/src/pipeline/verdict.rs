//! The last step of the slow path and of source NAT: the verdict is counted and traced.

use super::admission;
use super::context::PacketContext;
use super::subprograms::Subprograms;
use crate::reason::Verdict;
use crate::verifier::barrier_ref;

/// Counts and traces the verdict.
#[inline(always)]
pub(super) fn finish<T: Subprograms>(tables: &T, context: &mut PacketContext) -> Verdict {
    let context = barrier_ref(context);
    tables.count(context.verdict.reason);
    if context.deny_reason != 0 {
        tables.count_denied(admission::denied_key(context));
    }
    // Tracing is the first work that stops under load.
    if tables.node().is_some_and(|node| node.trace != 0 && node.shed_level == 0) {
        context.forwarded_by = context.forwarded_by(tables);
        tables.trace(context);
    }
    context.verdict
}
